"""Checks that a split is fit for testing: it has labels, and no examples of the training split."""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from jaxdist.data.tfds_reading.arrays import HIDDEN_LABEL
from jaxdist.data.tfds_reading.folder import Folder, make_key
from jaxdist.errors import Refused
from jaxdist.storage.array_cache import Arrays, load_or_create

SAMPLED_EXAMPLES = 256
# Shards count as sorted if two labels of one shard are equal this much more often than two of different ones.
SORTED_AGREEMENT = 0.25
LEAST_COMPARED_LABELS = 64
USE_LABELED_SPLIT = 'use a split with labels, such as "validation" or a part of "train"'


def check_overlap(folder: Folder, train: Any, test: Any) -> None:
    """Rejects two splits that select some of the same records."""
    cache = folder.cache / "overlaps" / make_key(train, test)
    shared, total = load_or_create(cache, partial(_count_overlap, folder, train, test))["counts"]
    if shared:
        raise Refused(
            f"{shared:,} of the {total:,} examples in the test split {test!r} of {folder.name} are also in "
            f"the training split {train!r}; "
            'write splits that do not overlap, such as "train[:90%]" and "train[90%:]"'
        )


def check_labels(labels: Any, *, name: str, split: Any) -> None:
    """Rejects a split in which TFDS hides labels."""
    if np.any(np.asarray(labels) == HIDDEN_LABEL):
        raise Refused(
            f"the split {split!r} of {name} has hidden labels ({HIDDEN_LABEL}): {USE_LABELED_SPLIT}"
        )


def spread_rows(parts: Sequence[range]) -> np.ndarray:
    """A sample of rows that is evenly spread over some ranges of them."""
    count = -(-SAMPLED_EXAMPLES // len(parts))
    return np.unique([np.linspace(part[0], part[-1], count, dtype=int) for part in parts])


def check_sampled_labels(
    source: Any, rows: np.ndarray, *, name: str, classes: int | None = None
) -> np.ndarray:
    """Checks and returns the labels of some rows of a source, which may be too large to read."""
    examples = source.__getitems__(rows.tolist())
    if "label" not in examples[0]:
        raise Refused(f"{name} has {', '.join(examples[0])}: expected the features image and label")
    labels = [example["label"] for example in examples]
    check_labels(labels, name=name, split=source.split)

    largest = int(np.max(labels))
    if classes is not None and largest >= classes:
        count = getattr(source.dataset_info.features["label"], "num_classes", None) or largest + 1
        raise Refused(
            f"classes={classes}, but {name} has the label {largest}: write classes={count}, with a model "
            "that has as many outputs"
        )
    return np.array(labels)


def check_shards_are_mixed(
    labels: np.ndarray, shards: np.ndarray, *, name: str, mixed: int
) -> None:
    """Rejects shards within which labels agree far more often than between them.

    Args:
      labels: a sample of labels.
      shards: the shard of each.
      name: the name of the data set.
      mixed: the number of shards that a worker reads at a time.
    """
    if labels.ndim != 1 or len(labels) < LEAST_COMPARED_LABELS:
        return
    firsts, seconds = np.triu_indices(len(labels), 1)
    is_equal = labels[firsts] == labels[seconds]
    is_within = shards[firsts] == shards[seconds]
    if is_within.all() or not is_within.any():
        return
    if is_equal[is_within].mean() > is_equal[~is_within].mean() + SORTED_AGREEMENT:
        raise Refused(
            f"the shards of {name} are sorted by class, and a worker streams only {mixed} at a time, so its "
            "batches have few classes; "
            "prepare the data set shuffled, as TFDS does by default, or write streaming=False"
        )


def _count_overlap(folder: Folder, train: Any, test: Any) -> Arrays:
    from jaxdist.data.tfds_reading import description

    info = description.read_info(folder)
    trained_rows = defaultdict(list)
    for part in description.resolve_split(info, train, name=folder.name):
        trained_rows[part.filename].append(slice(part.skip, part.skip + part.take))

    shared = 0
    total = 0
    for part in description.resolve_split(info, test, name=folder.name):
        is_trained = np.zeros(part.examples_in_shard, bool)
        for rows in trained_rows[part.filename]:
            is_trained[rows] = True
        shared += is_trained[part.skip : part.skip + part.take].sum()
        total += part.take
    return {"counts": np.array([shared, total])}
