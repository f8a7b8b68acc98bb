"""Summarizes data in a few numbers, which tell a difference of rounding from other data."""

import functools
import math
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.jaxprs import digests

SKETCHES = "sketches"  # The field of a fingerprint that has the sketch of each part with data.
# Relative distances. Some chips multiply matrices of float32 in bfloat16.
ROUNDING = 1e-5
ROUNDING_OF_CHIPS = 2e-2
BLOCK = 1021
PROJECTIONS = 4
# The checksum of all values of large arrays has no sketch. That of their sample stands for it.
SAMPLE_OF = {"all_examples": "examples", "all_evaluation_data": "evaluation_data"}


def sketch_tree(tree: Any) -> list[Any]:
    """A digest of all that rounding cannot change, and the norm and projections of each floating array."""
    exact_parts = []
    projections = []
    for path, leaf in jax.tree.leaves_with_path(tree):
        array = digests.to_numpy(leaf)
        if jnp.issubdtype(array.dtype, jnp.floating):
            exact_parts.append((jax.tree_util.keystr(path), array.dtype, array.shape))
            projections.append(_project(np.concatenate(digests.sample_blocks(array))))
        else:
            exact_parts.append((jax.tree_util.keystr(path), digests.digest_array(array)))
    return [digests.digest_texts(exact_parts), *projections]


def measure_distance(part: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> float | None:
    """The largest relative distance of the arrays in a part of two fingerprints; None if it is unknown.

    >>> def make(scale): return {"batch": scale, SKETCHES: {"batch": sketch_tree(scale * np.arange(9.0))}}
    >>> [measure_distance("batch", make(1), make(scale)) <= ROUNDING for scale in (1 + 2e-7, 1.01)]
    [True, False]
    """
    name = SAMPLE_OF.get(part, part)
    if any(name not in side.get(SKETCHES, ()) for side in (old, new)):
        return None
    if name != part and old[name] == new[name]:  # Rounding would show in the sample too.
        return math.inf

    old_digest, *old_arrays = old[SKETCHES][name]
    new_digest, *new_arrays = new[SKETCHES][name]
    if old_digest != new_digest:
        return math.inf
    pairs = zip(old_arrays, new_arrays, strict=True)
    return max((math.dist(a, b) / max(a[0], b[0]) for a, b in pairs if a != b), default=0.0)


def _project(values: np.ndarray) -> list[float]:
    # arcsinh compresses large values, so that a column of timestamps does not hide the others.
    values = np.arcsinh(values.astype(np.promote_types(values.dtype, np.float32)))
    values = np.nan_to_num(values, copy=False, nan=100, posinf=200, neginf=-200)
    blocks = np.pad(values, (0, -values.size % BLOCK)).reshape(-1, BLOCK).astype(np.float64)
    projections = (blocks @ _make_weights(BLOCK) * _make_weights(len(blocks), start=BLOCK)).sum(0)
    return [float(np.linalg.norm(blocks)), *projections.tolist()]


@functools.lru_cache(maxsize=8)
def _make_weights(rows: int, start: int = 0) -> np.ndarray:
    """Irregular weights `[rows, PROJECTIONS]`, which no version of a random generator can change."""
    positions = np.arange(start + 1.0, start + rows + 1)
    return np.sin(positions[:, None] ** 2 * np.arange(1, PROJECTIONS + 1))
