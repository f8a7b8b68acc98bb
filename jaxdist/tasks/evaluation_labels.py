"""Checks the labels of an evaluation on the host, in arrays or in the batches of a loader."""

from collections.abc import Callable, Iterable, Iterator, Mapping

import jax
import numpy as np

from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils import result_warnings

Key = str | int
Batches = Callable[[], Iterable[PyTree]]
ALL_ARE_HIDDEN = (
    "all labels of evaluation.accuracy are negative, as hidden labels are: expected classes from 0; use "
    "examples with labels, such as a validation split"
)
SOME_ARE_HIDDEN = "examples of evaluation.accuracy have negative labels, as hidden labels are"
GIVE_NO_WEIGHT = "give them the weight 0, and name its key in weight="


def check_keys(evaluation: str, examples: PyTree, *names: Key | None) -> None:
    """Rejects examples that lack one of these keys or positions; names that are None are ignored."""
    keys = [name for name in names if name is not None]
    if isinstance(examples, Mapping):
        available = list(examples)
        content = f"the keys {available}"
    else:
        available = []
        content = f"the type {type(examples).__name__}"
    for_pairs = ""
    if isinstance(examples, list | tuple):
        available = list(range(-len(examples), len(examples)))
        for_pairs = "; or write a position, such as label=1 for (inputs, labels)"
    if all(key in available for key in keys):
        return

    if "label" in keys and "label" not in available and "labels" in available:
        raise Refused(
            f"the examples of evaluation.{evaluation} have {content}, and no 'label'; write "
            'label="labels", which is the name that the collators of transformers give it'
        )
    wanted = ", ".join(f'"{key}": ...' for key in ("x", *keys))
    raise Refused(
        f"the examples of evaluation.{evaluation} have {content}: expected a dict of arrays with "
        f"{' and '.join(map(repr, keys))}; write {{{wanted}}}, of which the function reads "
        f'batch["x"]{for_pairs}'
    )


def drop_hidden_labels(
    examples: PyTree, *, label: Key, weight: Key | None, per_worker: bool
) -> PyTree:
    """The examples that have a label.

    Raises:
      Refused: all labels are hidden, or some are and each worker has its own examples.
    """
    is_hidden = _find_hidden_labels(examples, label=label, weight=weight)
    if not is_hidden.any():
        return examples
    if is_hidden.all():
        raise Refused(ALL_ARE_HIDDEN)
    if per_worker:
        raise Refused(f"{SOME_ARE_HIDDEN}; {GIVE_NO_WEIGHT}")
    result_warnings.warn(f"{SOME_ARE_HIDDEN}, and are left out")
    return _select_labeled(examples, label)


def _select_labeled(examples: PyTree, label: Key) -> PyTree:
    is_labeled = np.asarray(examples[label]) >= 0
    return jax.tree.map(lambda x: np.asarray(x)[is_labeled], examples)


class LabelRange:
    """Warns of labels that have no logit. The host sees the labels, and only a trace sees the classes."""

    def __init__(self) -> None:
        self._largest_label = 0
        self._classes: int | None = None
        self._has_warned = False

    def add_labels(self, examples: PyTree, *, label: Key, weight: Key | None) -> None:
        """Notes the labels of some examples."""
        labels = _find_counted_labels(examples, label=label, weight=weight)
        self._largest_label = max(
            self._largest_label, int(labels[np.isfinite(labels)].max(initial=0))
        )
        self._check()

    def set_classes(self, classes: int) -> None:
        """Notes the number of logits of an example."""
        self._classes = classes
        self._check()

    def _check(self) -> None:
        if self._has_warned or self._classes is None or self._largest_label < self._classes:
            return
        self._has_warned = True
        result_warnings.warn(
            f"evaluation.accuracy has the label {self._largest_label} and only {self._classes} logits, so "
            "such examples count as wrong; number the classes from 0"
        )


def watch_class_labels(
    batches: Batches, *, label: Key, weight: Key | None, per_worker: bool, label_range: LabelRange
) -> Iterator[PyTree]:
    """Yields the batches without the examples whose labels are hidden.

    Raises:
      Refused: see `drop_hidden_labels`.
    """
    has_labels = False
    has_hidden_labels = False
    for batch in batches():
        label_range.add_labels(batch, label=label, weight=weight)
        is_hidden = _find_hidden_labels(batch, label=label, weight=weight)
        if not is_hidden.any():
            has_labels = True
            yield batch
            continue

        if per_worker:
            raise Refused(f"{SOME_ARE_HIDDEN}; {GIVE_NO_WEIGHT}")
        has_hidden_labels = True
        if not is_hidden.all():
            has_labels = True
            yield _select_labeled(batch, label)

    if has_hidden_labels and not has_labels:
        raise Refused(ALL_ARE_HIDDEN)
    if has_hidden_labels:
        result_warnings.warn(f"{SOME_ARE_HIDDEN}, and are left out")


def check_binary_labels(examples: PyTree, *, label: Key, mask: Key | None) -> None:
    """Rejects labels other than 0 and 1."""
    check_keys("binary", examples, label, mask)
    if not np.isin(examples[label], (0, 1)).all():
        raise Refused(
            f"the examples of evaluation.binary have labels {np.unique(examples[label])[:5]}: expected 0 and "
            "1; for more classes write jd.tasks.evaluation.accuracy(logits, examples)"
        )


def _find_hidden_labels(examples: PyTree, *, label: Key, weight: Key | None) -> np.ndarray:
    """Tells for each example that counts whether its label is negative."""
    return _find_counted_labels(examples, label=label, weight=weight) < 0


def _find_counted_labels(examples: PyTree, *, label: Key, weight: Key | None) -> np.ndarray:
    """The labels of the examples that count; empty unless they are numbers that this process holds."""
    check_keys("accuracy", examples, label, weight)
    if not getattr(examples[label], "is_fully_addressable", True):
        return np.zeros(0, int)
    labels = np.asarray(examples[label])
    if labels.dtype.kind not in "if":
        return np.zeros(0, int)
    if weight is not None and np.shape(examples[weight]) == labels.shape:
        labels = labels[np.asarray(examples[weight]) != 0]
    return labels
