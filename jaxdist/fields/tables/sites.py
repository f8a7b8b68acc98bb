"""The summaries that the sites of `jd.Joint` exchange about their tables, so that all use one encoding."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jaxdist import data
from jaxdist.errors import Refused
from jaxdist.fields.tables import dataset
from jaxdist.fields.tables.dataset import COLUMNS, KINDS, Dataset
from jaxdist.fields.tables.joined import WORDS
from jaxdist.fields.tables.summary import shown
from jaxdist.readers.cells import spelling
from jaxdist.tasks.base import Site, Task

# The fields of a task that follow from the encoding, besides its stream and its evaluations.
FITTED = "init", "loss_fn", "predict", "example", "check", "report", "meaning"


def before_exchange(name: str, value: Any) -> list[Any]:
    """A stand-in `Exchange` for use before the sites meet, which pads a single class with a dummy one."""
    classes = value["label"]["classes"] if name == COLUMNS else None
    if classes and len(classes) == 1:
        ((only, rows),) = classes.items()
        other = "another class" if value["label"]["kind"] == "text" else str(int(only == "0"))
        value = {**value, "label": {**value["label"], "classes": {only: rows, other: rows}}}
    return [value]


class SiteExchange:
    """A site's exchange with the others. The names of its files and branches never leave it.

    Attributes:
      rows: the number of training rows of each worker, at this site and at the other known sites.
      notes: what the user should know.
    """

    def __init__(self, site: Site) -> None:
        self.rows: list[int] = []
        self.notes: list[str] = []
        self._site = site
        self._mine: dict[str, Any] = {}

    def __call__(self, name: str, value: Any) -> list[Any]:
        """See `dataset.Exchange`. A site that joins later gets the summaries of the others only."""
        job = self._site.job
        if name == KINDS:
            value = [[f"a table of site {job}", *rest] for _, *rest in value]
        elif name == COLUMNS:
            self._mine = value
            value = {key: x for key, x in value.items() if key not in ("names", "test")}
        agreed = self._site.exchange(name, value)
        if name == KINDS:
            _check_kinds([*agreed.values()], value)
        elif name == COLUMNS:
            every = {**agreed, job: value}
            _check_columns(every, job)
            self.rows = [rows for site in every.values() for rows in site["train"]]
            self.notes = _unknown_texts([*agreed.values()], value)
        return [*agreed.values()]

    def of_site(self, loaded: Dataset) -> Dataset:
        """Restricts a data set's `sites` to this site's own summary, and adds the notes of the exchange."""
        return loaded._replace(sites=[self._mine], notes=[*loaded.notes, *self.notes])

    def all_names(self, names: Sequence[str]) -> list[str]:
        """The names of the workers of all sites, with placeholders for those of the others."""
        site = self._site
        return [
            name if job == site.job else f"worker_{i}_of_site_{job}"
            for job in range(site.jobs)
            for i, name in enumerate(names)
        ]


def _check_kinds(agreed: Sequence[Any], mine: Any) -> None:
    """Rejects tables that cannot be read in the way on which the sites have agreed."""
    theirs, every = (dataset.common_to(sites, "") for sites in (agreed, [*agreed, mine]))
    for name, kind in theirs.kinds.items():
        if every.kinds[name] != kind:
            raise Refused(
                f"{name} holds {WORDS[kind]} at the sites that began the training, and other values here: "
                "write them alike, or missing=[...] for texts that mark a missing value"
            )


def _check_columns(every: Mapping[int, Any], job: int) -> None:
    mine = every[job]
    for other, theirs in every.items():
        if different := {*mine["columns"]} ^ {*theirs["columns"]}:
            raise Refused(
                f"site {other} predicts another column than this one ({' or '.join(sorted(different))}): "
                "write the same label at all sites"
            )
        if (marks := theirs.get("missing", mine["missing"])) != mine["missing"]:
            raise Refused(
                f"site {other} has missing={marks} and this one missing={mine['missing']}, so they would "
                f"read a row differently; write missing={sorted({*marks, *mine['missing']})} at all sites"
            )
        if (count := len(theirs["train"])) != len(mine["train"]):
            raise Refused(
                f"site {other} has {count} workers and this one {len(mine['train'])}: expected as many at "
                "each site; write the same workers at all sites, or leave out by"
            )


def _unknown_texts(agreed: Sequence[Any], mine: Any) -> list[str]:
    """Notes on frequent texts that no site had when the encoding was fitted."""
    notes = []
    for name, column in mine["columns"].items():
        known = {spelling(x) for site in agreed for x in site["columns"][name].get("texts", ())}
        if new := [text for text in column.get("texts", ()) if spelling(text) not in known]:
            notes.append(
                f"{name} has values that the sites that began the training lack, and that count as no "
                f"category: {shown(new)}"
            )
    return notes


def refitted(first: Task, make: Callable[[Site], Task], task: Task, site: Site) -> Task:
    """Implements `Task.for_site` for a table: rebuilds the task with the encoding of all sites.

    Args:
      first: the task as `jd.tasks.table` has returned it.
      make: `make(site)` returns the task with the encoding of all sites.
      task: the task as the user passed it on, possibly modified.
      site: this site.

    Raises:
      Refused: the user has replaced something that depends on the encoding.
    """
    stream: Any = task.stream
    rows = first.stream.stream if isinstance(first.stream, data.ProcessLocal) else first.stream
    changed = [name for name in FITTED if _is_another(getattr(task, name), getattr(first, name))]
    changed += ["stream"] * (stream.stream is not rows)
    measures = {x.measure: name for name, x in first.evaluations.items()}
    changed += ["evaluations"] * any(x.measure not in measures for x in task.evaluations.values())
    if changed:
        raise Refused(
            f"the {' and '.join(changed)} of the table's task was replaced, so the sites cannot fit it to "
            "one encoding: leave it as it is, or write task._replace(for_site=None) to compare theirs"
        )
    if stream.workers != rows.workers:
        raise Refused(
            f"each of {site.jobs} sites has {stream.workers} workers, and the table has {rows.workers}; "
            f"write jd.tasks.table(..., sites={site.jobs}) and workers=task.stream.workers"
        )
    made = make(site)
    evaluations = {
        name: made.evaluations[measures[x.measure]]._replace(every=x.every)
        for name, x in task.evaluations.items()
    }
    kept = {
        name: getattr(task, name) and getattr(made, name) for name in FITTED if name != "example"
    }
    return task._replace(
        stream=made.stream,
        evaluations=evaluations,
        example=None if task.example is None else made.example,
        metadata={**task.metadata, **made.metadata},
        read=made.read,
        **kept,
    )


def _is_another(value: Any, first: Any) -> bool:
    return value is not None and value is not first
