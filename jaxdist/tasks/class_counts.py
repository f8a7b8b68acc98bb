"""The lines in which a run prints its classes and how many examples each has."""

from collections.abc import Sequence

import numpy as np

# Of more classes, a line has only the most frequent and the rarest ones.
LISTED_CLASSES = 20
EXTREME_CLASSES = 5


def describe_classes(
    split: str,
    labels: np.ndarray,
    names: Sequence[str],
    *,
    unit: str = "images",
    total: int | None = None,
) -> str:
    """A line for `Task.read`.

    Args:
      split: the name of the split.
      labels: the index of the class of each example.
      names: the names of the classes. Further classes are called by their numbers.
      unit: what an example is.
      total: the number of examples, if `labels` are those of a sample.

    >>> describe_classes("train", np.array([0, 1, 1]), ["cats", "dogs"])
    'train: 3 images of 2 classes: cats (1), dogs (2)'
    >>> describe_classes("test", np.array([1, 1]), ["cats", "dogs"], total=5000)
    'test: 5,000 images of 2 classes; in a sample of 2: cats (0), dogs (2)'
    """
    counts = np.bincount(np.asarray(labels, np.int64), minlength=len(names))
    names = complete_names(names, len(counts))
    is_sample = total is not None and total > len(labels)

    def list_counts(classes: Sequence[int] | np.ndarray) -> str:
        return ", ".join(f"{names[i]} ({counts[i]:,})" for i in classes)

    line = f"{split}: {total or len(labels):,} {unit} of {len(names):,} classes"
    if is_sample:
        line += f"; in a sample of {len(labels):,}"
    if len(names) <= LISTED_CLASSES:
        return f"{line}: {list_counts(range(len(names)))}"

    order = np.argsort(-counts, kind="stable")
    line += f": most often {list_counts(order[:EXTREME_CLASSES])}"
    if is_sample:  # It cannot tell which classes are rare.
        return line
    return f"{line}; least often {list_counts(order[-EXTREME_CLASSES:])}"


def complete_names(names: Sequence[str], count: int) -> list[str]:
    """The names of so many classes; those without one are called by their numbers.

    >>> complete_names(["cats"], 3)
    ['cats', '1', '2']
    """
    return [*names[:count], *map(str, range(len(names), count))]
