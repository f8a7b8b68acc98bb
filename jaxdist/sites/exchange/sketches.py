"""Compares arrays that sites do not exchange: outer parameters, initial and frozen weights, and constants.

Other devices may round differently when they compute these arrays, so each is reduced on the devices to a
sketch of a few numbers, which is compared with a tolerance.
"""

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.adapter.leaves import format_path
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.partition import SharedEntries
from jaxdist.processes.global_arrays import whole_array
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import is_key
from jaxdist.utils.per_array import summarize_each


def sketch_untrained(state: State, *, is_initial: bool) -> dict[str, list[float]]:
    """Sketches each untrained array, by its path.

    A loss may change plain arrays, so they are sketched only in an initial state.
    """
    if not isinstance(state.shared, SharedEntries):
        return {}
    layout = state.shared.layout
    arrays = {i: (x, False) for i, x in layout.frozen.arrays(state.shared.frozen).items()}
    if is_initial:
        for part, has_workers in (state.shared, False), (state.local, True):
            for i, x in layout.mutable.arrays(part.mutable).items():
                if x is not None and layout.entries[i].is_plain:
                    arrays[i] = (x, has_workers)
    return {
        format_path(layout.entries[i].path): sketch_array(x, has_workers=has_workers)
        for i, (x, has_workers) in arrays.items()
        if x is not None and x.size and not is_key(x)
    }


def sketch_array(x: jax.Array, *, has_workers: bool = False) -> list[float]:
    """The sketch of one array, or of the first worker's."""
    return whole_array(_sketch(x, has_workers)).tolist()


def sketch_trained(x: jax.Array) -> jax.Array:
    """Returns `[1, norm, projection]` without copying the array, so one program can sketch a whole model."""
    x = _to_float32(x)
    norm = jnp.sqrt((x * x).sum())
    projection = (x * make_factors(x.shape, 1)).sum()
    return jnp.nan_to_num(jnp.stack([1.0, norm, projection]))


def sketch_tree(tree: PyTree, *, tolerance: float = 1e-5) -> jax.Array:
    """Returns `[tolerated distance, projection, projection]` of all floats; see `records.distance`."""

    def sketch_leaf(x: jax.Array, position: jax.Array) -> jax.Array:
        relative = max(tolerance, 2 * float(jnp.finfo(x.dtype).eps))
        x = _to_float32(x)
        # Placeholders such as infinity would hide all else.
        x = jnp.where(jnp.abs(x) < 1e15, x, 0)
        # As a constant, the position would make XLA compile other kernels for each array of one shape.
        position = jax.lax.optimization_barrier(position)
        terms = [x * make_factors(x.shape, 2 * position + seed) for seed in (1, 2)]
        return _sum_together([relative**2 * x * x, *terms])

    leaves = jax.tree.leaves(tree)
    positions = [
        i for i, x in enumerate(leaves) if not is_key(x) and jnp.issubdtype(x.dtype, jnp.inexact)
    ]
    if not positions:
        return jnp.zeros(3, jnp.float32)
    sketches = summarize_each(
        sketch_leaf, [leaves[i] for i in positions], [*np.array(positions, np.uint32)]
    )
    return sketches.sum(0).at[0].power(0.5)


def _to_float32(x: jax.Array) -> jax.Array:
    if jnp.iscomplexobj(x):
        x = x.real + x.imag
    return x.astype(jnp.float32)


def _sum_together(terms: list[jax.Array]) -> jax.Array:
    """Sums arrays of one shape. XLA on CPU would store each of them, unless one reduction takes them all."""
    # Such a reduction adds one number after the other, so only a short axis keeps its rounding small.
    short_axes = [(size, axis) for axis, size in enumerate(terms[0].shape) if 8 <= size <= 2**14]
    if short_axes:
        _, axis = min(short_axes)
        zeros = [jnp.float32(0)] * len(terms)
        terms = jax.lax.reduce(
            terms, zeros, lambda a, b: list(map(jnp.add, a, b, strict=True)), (axis,)
        )
    return jnp.stack([x.sum() for x in terms])


def _projections(x: jax.Array, has_workers: bool) -> jax.Array:
    """Sketches an array: its largest finite magnitude, then its norm and two projections relative to it."""
    x = x[0] if has_workers else x
    x = _to_float32(x)
    scale = jnp.where(jnp.isfinite(x), jnp.abs(x), 0).max()
    # XLA divides by multiplying with the reciprocal, which underflows to zero for the largest floats.
    root = jnp.sqrt(jnp.where(scale > 0, scale, 1))
    # The selection keeps the two divisions apart. A barrier would too, but with a copy of the array.
    x = jnp.where(x == 0, x, x / root) / root
    x = jnp.nan_to_num(x, nan=3, posinf=2, neginf=-2)
    sums = [(x * make_factors(x.shape, seed)).sum() for seed in (1, 2)]
    return jnp.stack([scale, jnp.sqrt((x * x).sum()), *sums])


def make_factors(shape: tuple[int, ...], seed: int | jax.Array) -> jax.Array:
    """Numbers from -1 to 1 that depend only on their index, by the finalizer of MurmurHash3."""
    bits = jnp.full(shape, seed, jnp.uint32)
    for axis in range(len(shape)):
        bits = bits * jnp.uint32(0x9E3779B1) + jax.lax.broadcasted_iota(jnp.uint32, shape, axis)
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35)):
        bits = (bits ^ (bits >> shift)) * jnp.uint32(factor)
    return (bits ^ (bits >> 16)).astype(jnp.float32) / 2.0**31 - 1


_sketch = jax.jit(_projections, static_argnums=1)
