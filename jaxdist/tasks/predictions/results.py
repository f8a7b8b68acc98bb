"""A model's predictions for new rows or files, as a table, and their quality."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.readers.sheet import titles
from jaxdist.errors import Refused
from jaxdist.tasks.tables import quality
from jaxdist.tasks.tables.label import Label, probabilities

SHOWN = 8  # The most kinds of problems, and unknown labels, that are listed.
QUOTED = re.compile(r""" ('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")""")


class Results(NamedTuple):
    """Predictions for some rows or files.

    Attributes:
      ids: the columns that identify each row or file.
      problems: for each, why it has no prediction or what else the user should know; usually empty.
      outputs: for each, the output of the model or a text; None if there is none.
      label: what is predicted.
      truth: for each, the index of its class, a number in its unit, or a text; None if unknown.
      unknown: the true label of each one whose class the model does not know.
      stored: the columns of `ids` that a Parquet file has, as arrays of Arrow with their types.
    """

    ids: dict[str, list[Any]]
    problems: list[str]
    outputs: list[Any]
    label: Label
    truth: Sequence[Any] = ()
    unknown: Sequence[str] = ()
    stored: Mapping[str, Any] = MappingProxyType({})

    def table(self, threshold: float = 0.5) -> list[list[Any]]:
        """A header, and a row for each: its ids, the prediction, the probability of each class, its problem.

        Args:
          threshold: for two classes, the probability of the second from which it is predicted.
        """
        label, known = self.label, [x for x in self.outputs if x is not None]
        cells = [
            [x if isinstance(x, str) else float(f"{x:.6g}")] for x in known if not label.classes
        ]
        if label.classes and known:
            each = probabilities(known)
            pairs = zip(quality.chosen(each, threshold), each.round(6).tolist(), strict=True)
            cells = [[label.classes[i], *row] for i, row in pairs]
        heads = [f"predicted {label.name}", *(f"probability {name}" for name in label.classes)]
        made, empty = iter(cells), [None] * len(heads)
        rows = zip(self.outputs, self.problems, *self.ids.values(), strict=True)
        return [
            titles([*self.ids, *heads, "problem"]),
            *([*ids, *(empty if x is None else next(made)), why or None] for x, why, *ids in rows),
        ]

    def remarks(self) -> list[str]:
        """Summarizes the problems: one line per kind, with its count and its first example."""
        kinds: dict[str, list[int]] = {}
        for i, problem in enumerate(self.problems):
            if problem:
                kinds.setdefault(QUOTED.sub("", problem), []).append(i)
        name, ids = next(iter(self.ids.items()))
        frequent = sorted(kinds.values(), key=len, reverse=True)
        lines = [
            f"{len(x):,}, as {name} {ids[x[0]]}: {self.problems[x[0]]}" for x in frequent[:SHOWN]
        ]
        rest = sum(map(len, frequent[SHOWN:]))
        return lines + [f"{rest:,} with other problems"] * bool(rest)

    def judged(self, threshold: float = 0.5) -> list[str]:
        """The lines of `remarks`, and the quality of the predictions whose true label is known.

        Raises:
          Refused: no true label is known.
        """
        pairs = [
            pair
            for pair in zip(self.outputs, self.truth, strict=False)
            if all(x is not None for x in pair)
        ]
        counts = Counter(self.unknown)
        shown = ", ".join(f"{name!r} ({count:,})" for name, count in counts.most_common(SHOWN))
        more = f" and {len(counts) - SHOWN:,} more" if len(counts) > SHOWN else ""
        known = ", ".join(self.label.classes[:SHOWN]) + ", ..." * (len(self.label.classes) > SHOWN)
        unknown = [
            f"the model does not know the {self.label.name} {shown}{more}: it knows {known}"
        ] * bool(counts)
        if not pairs:
            raise Refused(
                f"none of {len(self.outputs):,} has a {self.label.name} to compare its prediction with"
                + "".join(f"; {line}" for line in unknown)
            )
        outputs, truth = zip(*pairs, strict=True)
        left = len(self.outputs) - len(pairs)
        lines = [*(f"with a problem: {line}" for line in self.remarks()), *unknown]
        lines += [
            f"{left:,} without a prediction or a known {self.label.name} are left out"
        ] * bool(left)
        if isinstance(outputs[0], str):
            return [*lines, _error_rates(truth, outputs)]
        predicted = probabilities(outputs) if self.label.classes else np.array(outputs, np.float64)
        each = {
            quality.MODEL: predicted,
            **quality.constant(self.label, np.array(truth), len(truth)),
        }
        return [*lines, *quality.Quality(self.label, np.array(truth), each, threshold).lines()]


def _error_rates(truth: Sequence[str], texts: Sequence[str]) -> str:
    try:
        import jiwer
    except ModuleNotFoundError:
        raise Refused(
            "error rates of transcripts need the package jiwer; run pip install jiwer"
        ) from None
    letters, words = (rate([*truth], [*texts]) for rate in (jiwer.cer, jiwer.wer))
    return f"{len(truth):,} texts: character error rate {letters:.4g}, word error rate {words:.4g}"


def spread(values: Sequence[Any], rows: Sequence[int], count: int) -> list[Any]:
    """Scatters `values` to the indices `rows` of a list of length `count`, which is otherwise None."""
    return [*map(dict(zip(rows, values, strict=True)).get, range(count))]
