"""The summaries that the sites of `jd.Joint` exchange about their tables, so that all use one encoding."""

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from jaxdist import data
from jaxdist.data.readers.cells import spelling
from jaxdist.data.readers.sheet import finder
from jaxdist.errors import Refused
from jaxdist.tasks.base import Site, Task
from jaxdist.tasks.tables import dataset
from jaxdist.tasks.tables.concealment import conceal, conceal_files, conceal_rare_classes
from jaxdist.tasks.tables.dataset import COLUMNS, KINDS, Dataset
from jaxdist.tasks.tables.joined import WORDS
from jaxdist.tasks.tables.summary import shown

# The fields of a task that follow from the encoding, besides its stream and its evaluations.
FITTED = "init", "loss_fn", "predict", "example", "check", "report", "meaning"
LABEL_KIND = "kind of the label"
TENFOLD = 8.0  # Two samples of a column whose units differ tenfold may differ a little less.


def before_exchange(name: str, value: Any) -> list[Any]:
    """A stand-in `Exchange` for use before the sites meet, which pads a single class with a dummy one."""
    classes = value["label"]["classes"] if name == COLUMNS else None
    if classes and len(classes) == 1:
        ((only, rows),) = classes.items()
        other = "another class" if value["label"]["kind"] == "text" else str(int(only == "0"))
        value = {**value, "label": {**value["label"], "classes": {only: rows, other: rows}}}
    return [value]


class SiteExchange:
    """A site's exchange with the others. Only the texts of the `declared` columns leave it.

    The first of these is the label.

    Attributes:
      notes: what the user should know.
    """

    def __init__(
        self,
        site: Site,
        declared: Sequence[str],
        *,
        classes_differ: bool,
        scales_differ: Sequence[str],
    ) -> None:
        self.notes: list[str] = []
        self._site = site
        self._declared = declared
        self._label = declared[0]
        self._classes_differ = classes_differ
        self._scales_differ = scales_differ
        self._mine: dict[str, Any] = {}

    def __call__(self, name: str, value: Any) -> list[Any]:
        """See `dataset.Exchange`. A site that joins later gets the summaries of the others only."""
        number = self._site.site
        if name == KINDS:
            return self._agree_on_kinds(value)
        if name == COLUMNS:
            self._mine = value
            value = {key: x for key, x in value.items() if key not in ("names", "test")}
            value["label"] = conceal_rare_classes(value["label"])
            if not self._may_be_classes(value["label"]) and value["label"]["kind"] != "text":
                value["label"] = {**value["label"], "classes": None}
        agreed = self._site.exchange(name, value)
        if name == COLUMNS:
            every = {**agreed, number: value}
            _check_columns(every, number)
            if not self._classes_differ:
                _check_classes(agreed)
            _check_scales(every, self._label, self._scales_differ)
            self.notes = _unknown_texts([*agreed.values()], value)
        return [*agreed.values()]

    def _agree_on_kinds(self, files: Sequence[Any]) -> list[Any]:
        owner = f"site {self._site.site}"
        concealed = conceal_files(files, owner=owner, declared=self._declared)
        agreed = [*self._site.exchange(KINDS, concealed).values()]
        _check_kinds(agreed, [[f"a table of {owner}", *rest] for _, *rest in files])
        return agreed

    def _may_be_classes(self, label: Mapping[str, Any]) -> bool:
        """Whether the values of a label may be sent: all sites have few integers, which repeat at one."""
        classes = label["classes"]
        repeats = classes and (
            {*classes} <= {"0", "1"} or 2 * len(classes) <= sum(classes.values())
        )
        try:
            answers = self._site.exchange(
                LABEL_KIND, repeats if label["kind"] != "date" else None
            ).values()
        except Refused:  # An earlier release has fitted the encoding, so nothing is sent any more.
            return True
        return None not in answers and any(answers)

    def of_site(self, loaded: Dataset) -> Dataset:
        """Restricts a data set's `sites` to this site's own summary, and adds the notes of the exchange."""
        return loaded._replace(sites=[self._mine], notes=[*loaded.notes, *self.notes])

    def all_names(self, names: Sequence[str]) -> list[str]:
        """The names of the workers of all sites, with placeholders for those of the others."""
        site = self._site
        return [
            name if number == site.site else f"worker_{i}_of_site_{number}"
            for number in range(site.sites)
            for i, name in enumerate(names)
        ]


def _check_kinds(agreed: Sequence[Any], mine: Any) -> None:
    """Rejects tables that cannot be read in the way on which the sites have agreed."""
    theirs = dataset.common_to(agreed, "")
    _, own_kinds, *_ = mine[0]
    if different := sorted({*theirs.kinds} ^ {*own_kinds}):
        raise Refused(
            f"only this site or only the training has the columns {', '.join(different)}: use the columns "
            "with which the training began, or begin a new one, in new folders and without continue_from"
        )
    every = dataset.common_to([*agreed, mine], "")
    for name, kind in theirs.kinds.items():
        if every.kinds[name] != kind:
            raise Refused(
                f"{name} holds {WORDS[kind]} at the sites that began the training, and other values here: "
                "write them alike, or missing=[...] for texts that mark a missing value"
            )


def _check_columns(every: Mapping[int, Any], number: int) -> None:
    mine = every[number]
    for other, theirs in every.items():
        if different := {*mine["columns"]} ^ {*theirs["columns"]}:
            raise Refused(
                f"site {other} predicts another column than this one ({' or '.join(sorted(different))}): "
                "write the same label at all sites"
            )
        marks = theirs.get("missing", mine["missing"])
        if {*map(conceal, marks)} != {*mine["missing"]}:
            raise Refused(
                f"site {other} has other marks of missing values than this one, so they would read a row "
                "differently; write the same missing=[...] at all sites"
            )
        if (count := len(theirs["train"])) != len(mine["train"]):
            raise Refused(
                f"site {other} has {count} workers and this one {len(mine['train'])}: expected as many at "
                "each site; write the same workers at all sites, or leave out by"
            )


def _check_classes(every: Mapping[int, Any]) -> None:
    """Rejects sites that seem to have other names for the same classes, such as 0 and 1 against 1 and 2."""
    classes = {number: x["label"]["classes"] or () for number, x in every.items()}
    several = {number: {*map(spelling, x)} for number, x in classes.items() if len(x) > 1}
    most = max(map(len, several.values()), default=0)
    for (first, ours), (second, theirs) in itertools.combinations(several.items(), 2):
        # A site that has them all shows that the classes of the others belong together.
        is_covered = any(ours | theirs <= x for x in several.values())
        if not is_covered and (ours.isdisjoint(theirs) or len(ours) == len(theirs) == most):
            raise Refused(
                f"the label has the classes {shown(list(classes[first]))} at site {first}, and "
                f"{shown(list(classes[second]))} at site {second}: write them alike, and begin in a new "
                "shared folder; if they really are different classes, write classes_differ=True at all sites"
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


def _check_scales(every: Mapping[int, Any], label: str, declared: Sequence[str]) -> None:
    """Rejects numbers that seem to have other units at some sites, unless they are `declared`."""
    find = finder(declared)
    problems = {name: text for name, text in _compare_scales(every, label) if find(name) is None}
    if problems:
        raise Refused(
            f"{'; '.join(problems.values())}: convert them to one unit, and begin in a new shared folder; if "
            f"the sites really differ that much, write scales_differ={[*declared, *problems]} at all sites"
        )


def _compare_scales(every: Mapping[int, Any], label: str) -> Iterator[tuple[str, str]]:
    """Yields each column whose numbers do not fit together, with the difference."""
    labels = {site: x["label"] for site, x in every.items() if not x["label"]["classes"]}
    columns = {label: labels}
    for site, summary in every.items():
        for name, column in summary["columns"].items():
            columns.setdefault(name, {})[site] = column

    for name, each in columns.items():
        numbers = {site: x for site, x in each.items() if x["kind"] == "number"}
        sizes = sorted((math.hypot(x["mean"], _deviation(x)), site) for site, x in numbers.items())
        sizes = [x for x in sizes if x[0]]
        if sizes and sizes[-1][0] >= TENFOLD * sizes[0][0]:
            (least, small_site), (most, large_site) = sizes[0], sizes[-1]
            factor = f"{most / least:,.0f} times as large"
            yield name, f"{name} is about {factor} at site {large_site} as at site {small_site}"
            continue

        # An input that is constant at each site describes the sites, and is no measurement.
        varying = {site: x for site, x in numbers.items() if x["squares"] or name == label}
        for site, own in varying.items():
            others = [x for other, x in varying.items() if other != site]
            if others and not any(_overlap(own, x) for x in others):
                yield name, f"the values of {name} at site {site} do not overlap with the others"
                break


def _overlap(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Whether two sites have numbers within two deviations of both their means."""
    if not (first.get("count") and second.get("count")):
        return True
    return abs(first["mean"] - second["mean"]) <= 2 * (_deviation(first) + _deviation(second))


def _deviation(summary: Mapping[str, Any]) -> float:
    return math.sqrt(summary["squares"] / max(summary["count"], 1))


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
    own_rows = stream.stream if isinstance(stream, data.ProcessLocal) else stream
    changed += ["stream"] * (own_rows is not rows)
    measures = {x.measure: name for name, x in first.evaluations.items()}
    changed += ["evaluations"] * any(x.measure not in measures for x in task.evaluations.values())
    if changed:
        raise Refused(
            f"the {' and '.join(changed)} of the table's task was replaced, so the sites cannot fit it to "
            "one encoding: leave it as it is, or write task._replace(for_site=None) to compare theirs"
        )
    if stream.workers != rows.workers:
        raise Refused(
            f"each of {site.sites} sites has {stream.workers} workers, and the table has {rows.workers}; "
            f"write jd.tasks.table(..., sites={site.sites}) and workers=task.stream.workers"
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
        worker_weights=task.worker_weights if len(task.worker_weights) else made.worker_weights,
        **kept,
    )


def _is_another(value: Any, first: Any) -> bool:
    return value is not None and value is not first
