"""Caches the numeric features of a split, so that later starts do not even import TFDS."""

import json
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.tfds_reading.folder import Folder, make_key
from jaxdist.storage import array_cache
from jaxdist.storage.array_cache import Arrays

SUMMARY = "/summary"  # no feature has this name
HIDDEN_LABEL = -1


class DenseFeatures(NamedTuple):
    """The features of a split that are numeric and of one shape.

    Attributes:
      arrays: these features by their paths.
      left_out: the other features that were asked for, each with the reason.
      hidden_labels: for each class label, the number of examples in which TFDS hides it.
      nesting: the keys that lead to each feature; a key may itself contain a slash.
    """

    arrays: Arrays
    left_out: dict[str, str]
    hidden_labels: dict[str, int]
    nesting: dict[str, list[str]]


def load_dense(folder: Folder, split: Any, names: Sequence[str]) -> DenseFeatures:
    """Loads the named features, or all; they are decoded once, by one of several processes."""
    cache = folder.cache / "arrays" / make_key(split, names, "colors")
    arrays = array_cache.load_or_create(cache, partial(_decode, folder, split, names))
    summary = json.loads(arrays.pop(SUMMARY).tobytes())
    return DenseFeatures(arrays, summary["left_out"], summary["hidden_labels"], summary["nesting"])


def load_objects(folder: Folder, split: Any, names: Sequence[str]) -> Arrays:
    """Loads features of any kind into memory, as one Python object per example."""
    from jaxdist.data.tfds_reading import columns, description

    source = description.open_source(folder, split)
    leaves = columns.select_leaves(source, names, folder=folder)
    return columns.decode_objects(source, leaves, folder=folder)


def load_class_names(folder: Folder, feature: str) -> list[str]:
    """Loads the result of `list_class_names` for a feature, which the data set must have."""

    def read() -> Arrays:
        from jaxdist.data.tfds_reading import description, features

        leaves = features.list_leaves(description.read_info(folder).features)
        connector = next(leaf.connector for leaf in leaves if leaf.name == feature)
        return {"names": np.array(list_class_names(connector), str)}

    return array_cache.load_or_create(folder.cache / "classes" / make_key(feature), read)[
        "names"
    ].tolist()


def list_class_names(connector: Any) -> list[str]:
    """The names of the classes of a feature; empty for a plain number, or if TFDS does not know them."""
    return list(connector.names) if getattr(connector, "num_classes", None) else []


def _decode(folder: Folder, split: Any, names: Sequence[str]) -> Arrays:
    from jaxdist.data.tfds_reading import columns, description

    source = description.open_source(folder, split)
    leaves = columns.select_leaves(source, names, folder=folder)
    arrays, left_out = columns.decode_dense(source, leaves, folder=folder)

    labels = [leaf.name for leaf in leaves if leaf.is_label and leaf.name in arrays]
    hidden_labels = {name: int(np.sum(arrays[name] == HIDDEN_LABEL)) for name in labels}
    nesting = {leaf.name: leaf.keys for leaf in leaves}
    summary = {"left_out": left_out, "hidden_labels": hidden_labels, "nesting": nesting}
    return {**arrays, SUMMARY: np.frombuffer(json.dumps(summary).encode(), np.uint8)}
