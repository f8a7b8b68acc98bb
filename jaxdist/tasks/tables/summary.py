"""Describes how tables were read, with one line for each column."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from jaxdist.data.readers.sheet import Sheet
from jaxdist.tasks.tables.columns import Feature
from jaxdist.tasks.tables.joined import Joined
from jaxdist.tasks.tables.label import Label

SHOWN = 5  # The most names in a line.
IDENTIFIER = (
    "is_identifier"  # The summary of such a column has this key, and nothing of its values.
)


def lines(
    sheets: Sequence[Sheet],
    joined: Joined,
    label: Label,
    targets: np.ndarray,
    features: Sequence[Feature],
    columns: Mapping[str, Sequence[Mapping[str, Any]]],
    pooled_rows: int,
) -> Iterator[str]:
    """How tables were read: the rows, the label, what is left out, and the inputs.

    Args:
      sheets: the tables of this process.
      joined: their rows.
      label: what is predicted.
      targets: see `label.targets`.
      features: the columns that are inputs.
      columns: for each column the summary of every process.
      pooled_rows: the training rows behind these summaries; 0 if they are only those of this process.
    """
    yield f"{len(joined.file):,} rows of {shown([sheet.name for sheet in sheets])}"
    if pooled_rows:
        yield (
            f"the means, categories and missing cells below are those of {pooled_rows:,} training rows, "
            "pooled over the sites or processes that have fitted the encoding"
        )
    cure = f"; write categories=[{label.name!r}] if that is a class" * bool(
        joined.marks[label.name]
    )
    yield f"{label.name}: {of_label(label, targets)}{without(joined, label.name)}{cure}"
    left_out = {name: why for sheet in sheets for name, why in sheet.left_out.items()}
    used = {feature.name for feature in features}
    left_out |= {name: _reason(sites) for name, sites in columns.items() if name not in used}
    for name, why in left_out.items():
        yield f"{name}: left out, {why}"
    for feature in features:
        missing = sum(site["missing"] for site in columns[feature.name])
        marks = _in_brackets(joined.marks[feature.name])
        words = f"; {missing:,} missing{marks}" if missing else ""
        yield f"{feature.name}: {_of(feature, columns[feature.name])}{words}"


def of_label(label: Label, targets: np.ndarray) -> str:
    """The classes of a label with their numbers of rows, or the mean of its numbers.

    >>> of_label(Label("ill", ("no", "yes")), np.array([0, 1, 0, -1]))
    'predicted, classes no 2, yes 1'
    >>> of_label(Label("price", (), 12.5, 3.0, "€"), np.zeros(4))
    'predicted, numbers, mean 12.5 €'
    """
    if not label.classes:
        return f"predicted, numbers, mean {label.mean:.4g} {label.unit}".rstrip()
    counts = np.bincount(targets[targets >= 0], minlength=len(label.classes)).tolist()
    classes = [f"{short(x)} {n:,}" for x, n in zip(label.classes, counts, strict=True)]
    return f"predicted, classes {shown(classes)}"


def without(joined: Joined, label: str) -> str:
    """Describes how many rows lack a label, and their missing-value markers; empty if none do."""
    missing = int(joined.columns[label].missing().sum())
    marks = _in_brackets(joined.marks[label])
    return f"; rows without it are left out: {missing:,}{marks}" * bool(missing)


def short(text: str) -> str:
    """Truncates a long text for a message."""
    return text if len(text) <= 33 else f"{text[:30]}..."


def shown(names: Sequence[str]) -> str:
    """Joins the first `SHOWN` names with commas, and counts the rest.

    >>> shown([*"abcdefg"])
    'a, b, c, d, e and 2 more'
    """
    more = f" and {len(names) - SHOWN:,} more" if len(names) > SHOWN else ""
    return f"{', '.join(map(short, names[:SHOWN]))}{more}"


def _in_brackets(marks: Sequence[str]) -> str:
    return f" ({shown(marks)})" if marks else ""


def _of(feature: Feature, sites: Sequence[Mapping[str, Any]]) -> str:
    if feature.kind == "text":
        different = max(site["different"] for site in sites)
        rare = different - len(feature.texts)
        return f"{len(feature.texts)} categories: {shown(feature.texts)}" + (
            f"; {rare:,} rarer values count as no category" if rare > 0 else ""
        )
    if feature.kind == "date":
        return f"dates, mean {np.datetime64(int(feature.mean), 'D')}"
    if feature.kind == "yes_no":
        return f"yes and no, {feature.mean:.0%} yes"
    return f"numbers, mean {feature.mean:.4g} {feature.unit}".rstrip()


def _reason(sites: Sequence[Mapping[str, Any]]) -> str:
    """Why a column is not an input."""
    if any(IDENTIFIER in site for site in sites):
        return "it identifies rows or persons, unless you name it in numbers or categories"
    if not sum(site["count"] for site in sites):
        return "it is empty in all rows but a few"
    if max(site.get("different", 0) for site in sites) > 1:
        return "no value occurs in five or more rows"
    return "it is the same in all rows"
