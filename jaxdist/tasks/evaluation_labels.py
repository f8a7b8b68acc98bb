"""Checks the labels of an evaluation on the host, in arrays or in the batches of a loader."""

from collections.abc import Callable, Iterable, Iterator, Mapping

import numpy as np

from jaxdist import result_warnings
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree

Key = str | int
Batches = Callable[[], Iterable[PyTree]]
SOME_ARE_HIDDEN = (
    "examples of evaluation.accuracy have negative labels, as hidden labels are, and count as wrong; leave "
    "them out, or give them the weight 0"
)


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

    wanted = ", ".join(f'"{key}": ...' for key in ("x", *keys))
    raise Refused(
        f"the examples of evaluation.{evaluation} have {content}: expected a dict of arrays with "
        f"{' and '.join(map(repr, keys))}; write {{{wanted}}}, of which the function reads "
        f'batch["x"]{for_pairs}'
    )


def check_class_labels(examples: PyTree, *, label: Key, weight: Key | None) -> None:
    """Rejects examples whose labels are all hidden, and warns if some are."""
    is_hidden = _find_hidden_labels(examples, label=label, weight=weight)
    if not is_hidden.any():
        return
    if is_hidden.all():
        raise Refused(
            "all labels of evaluation.accuracy are negative, as hidden labels are: expected classes from 0; "
            "use examples with labels, such as a validation split"
        )
    result_warnings.warn(SOME_ARE_HIDDEN, stacklevel=3)


def watch_class_labels(batches: Batches, *, label: Key, weight: Key | None) -> Iterator[PyTree]:
    """Yields the batches, and warns at the first one with a hidden label."""
    has_warned = False
    for batch in batches():
        if not has_warned and _find_hidden_labels(batch, label=label, weight=weight).any():
            result_warnings.warn(SOME_ARE_HIDDEN)
            has_warned = True
        yield batch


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
    check_keys("accuracy", examples, label, weight)
    if not getattr(examples[label], "is_fully_addressable", True):
        return np.zeros(0, bool)
    labels = np.asarray(examples[label])
    if labels.dtype.kind not in "if":
        return np.zeros(0, bool)
    if weight is not None and np.shape(examples[weight]) == labels.shape:
        labels = labels[np.asarray(examples[weight]) != 0]
    return labels < 0
