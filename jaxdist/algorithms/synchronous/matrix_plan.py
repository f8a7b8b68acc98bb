"""Plans which worker updates which matrices, and which leaves are split evenly."""

import itertools
import math
from functools import lru_cache
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist.algorithms.optax_tools import leafwise, sharded_totals
from jaxdist.communication.reduction import leaf_assignment
from jaxdist.communication.reduction.leaf_assignment import Layout
from jaxdist.type_aliases import Params, PyTree
from jaxdist.worker.precision import X64

# A leaf is split evenly if the padding is at most this fraction of it or, below three axes, this many
# entries.
MAX_PADDING_FRACTION = 1 / 8
MAX_PADDING_ENTRIES = 1 << 16


class Plan(NamedTuple):
    """How leaves are cut along their leading axis, and which worker gets the pieces.

    Attributes:
      rows: for each leaf the length of a piece; 0 if the leaf stays whole.
      pieces: the shapes of the pieces, in the structure of the parameters.
      even: the leaves of which every worker has one piece.
      kinds: the other leaves, in groups that the same jaxpr can update.
      params: the layout of the pieces of `kinds` in the workers' buffers.
      state: the layout of their optimizer state.
      total_bytes: the bytes that a worker sends for the totals of the optimizer, such as a global norm.
    """

    rows: list[int]
    pieces: PyTree
    even: list[int]
    kinds: list[list[int]]
    params: Layout
    state: Layout
    total_bytes: int

    def cut(self, i: int, x: jax.Array) -> jax.Array:
        """Reshapes leaf i of `kinds`, or an array of its state, to `[pieces, ...]`."""
        if not self.rows[i]:
            return x[None]
        return x.reshape(-1, self.rows[i], *x.shape[1:])

    def pad(self, i: int, x: jax.Array) -> jax.Array:
        """Pads a leaf that is split evenly with rows of zeros."""
        missing = self.rows[i] * len(self.params.assignments) - len(x)
        if not missing:
            return x
        return jnp.pad(x, [(0, missing)] + [(0, 0)] * (x.ndim - 1))

    def locate(self, i: int, leaves: list[Any]) -> np.ndarray:
        """Which places in each worker's stack hold pieces of leaf i of `kinds`: bool `[workers, places]`."""
        k = next(k for k, kind in enumerate(self.kinds) if i in kind)
        pieces = [len(leaves[j]) if self.rows[j] else 1 for j in self.kinds[k]]
        counts = self.params.assignments[:, k]
        places = np.arange(counts.max()) < counts[:, None]
        places[places] = np.repeat(self.kinds[k], pieces) == i
        return places

    def stack(self, fields: list[list[jax.Array]]) -> list[list[jax.Array]]:
        """Stacks the pieces of each kind; `fields[i]` is the list of arrays of leaf i."""
        pieces = {}
        for i in itertools.chain(*self.kinds):
            pieces[i] = [self.cut(i, x) for x in fields[i]]

        stacks = []
        for kind in self.kinds:
            by_field = zip(*(pieces[i] for i in kind), strict=True)
            stacks.append([jnp.concatenate(arrays) for arrays in by_field])
        return stacks

    def unstack(
        self, stacks: leaf_assignment.Stacks, leaves: list[Any]
    ) -> dict[int, list[jax.Array]]:
        """The inverse of `stack`: the arrays of each leaf, by its index."""
        result = {}
        for kind, fields in zip(self.kinds, stacks, strict=True):
            start = 0
            for i in kind:
                if self.rows[i]:
                    end = start + len(leaves[i])
                    result[i] = [x[start:end, 0] for x in fields]
                else:
                    end = start + 1
                    result[i] = [x[start] for x in fields]
                start = end
        return result


def make_plan(inner: optax.GradientTransformation, params: Params, workers: int) -> Plan:
    """The plan for parameters of these shapes.

    Raises:
      Refused: the optimizer combines leaves in another way than through totals.
    """
    like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), params)
    leaves, structure = jax.tree.flatten(like)
    return _plan(inner, (*leaves,), structure, workers, getattr(jax.config, X64))


@lru_cache(maxsize=32)
def _plan(
    inner: optax.GradientTransformation,
    leaves: tuple[jax.ShapeDtypeStruct, ...],
    structure: Any,
    workers: int,
    _x64: bool,
) -> Plan:
    rows, pieces, parts = _choose_pieces(inner, structure.unflatten(leaves), workers)

    even = []
    leaves_by_kind: dict[Any, list[int]] = {}
    for i, leaf in enumerate(leaves):
        if rows[i] and _is_even(leaf, workers):
            even.append(i)
        else:
            leaves_by_kind.setdefault((pieces[i], leafwise.classify_leaf(parts, i)), []).append(i)
    kinds = list(leaves_by_kind.values())

    state_leaves = jax.tree.leaves(parts.state)
    counts = []
    costs = []
    param_shapes = []
    state_shapes = []
    for kind in kinds:
        first = kind[0]  # All pieces of a kind have the same shapes.
        counts.append(sum(leaves[i].shape[0] if rows[i] else 1 for i in kind))
        costs.append(leaf_assignment.matrix_cost(pieces[first].shape))
        param_shapes.append([pieces[first]])
        state_shapes.append([state_leaves[k] for k in parts.leaves[first].state])

    assignments = leaf_assignment.assign(counts, costs, workers)
    return Plan(
        rows=rows,
        pieces=structure.unflatten(pieces),
        even=even,
        kinds=kinds,
        params=Layout(assignments, param_shapes),
        state=Layout(assignments, state_shapes),
        total_bytes=sharded_totals.sent_bytes(parts.totals, workers),
    )


def _choose_pieces(
    inner: optax.GradientTransformation, shapes: PyTree, workers: int
) -> tuple[list[int], list[jax.ShapeDtypeStruct], leafwise.Parts]:
    """Cuts the leaves for whose pieces the optimizer computes the same as for the whole leaf.

    Returns:
      `Plan.rows`, the shape of a piece of each leaf, and the optimizer for these shapes.
    """
    leaves, structure = jax.tree.flatten(shapes)
    uncut = leafwise.split_by_leaf(inner, shapes)
    layered = leafwise.find_layered_leaves(inner, shapes, uncut)
    rows = [
        _count_piece_rows(x, workers) if is_layered else 0
        for x, is_layered in zip(leaves, layered, strict=True)
    ]

    while True:
        pieces = [
            x.update(shape=(n, *x.shape[1:])) if n else x for x, n in zip(leaves, rows, strict=True)
        ]
        parts = leafwise.split_by_leaf(inner, structure.unflatten(pieces))
        if not any(rows):
            return rows, pieces, parts

        pairs = zip(parts.leaves, uncut.leaves, strict=True)
        unchanged = [leafwise.signature(a) == leafwise.signature(b) for a, b in pairs]
        if all(unchanged) and leafwise.common_signature(parts) == leafwise.common_signature(uncut):
            return rows, pieces, parts

        safe_rows = [
            n if is_unchanged else 0 for n, is_unchanged in zip(rows, unchanged, strict=True)
        ]
        if safe_rows == rows:
            # No split leaf has changed, so other computations depend on the shape of one. All stay whole.
            safe_rows = [0] * len(rows)
        rows = safe_rows


def _is_even(x: jax.ShapeDtypeStruct, workers: int) -> bool:
    missing_rows = -x.shape[0] % workers
    padding = missing_rows * math.prod(x.shape[1:])
    if x.ndim < 3 and padding <= MAX_PADDING_ENTRIES:
        return True
    return padding <= MAX_PADDING_FRACTION * x.size


def _count_piece_rows(x: jax.ShapeDtypeStruct, workers: int) -> int:
    """The length of a piece of a leaf whose layers are independent; 0 if it stays whole."""
    if _is_even(x, workers):
        return (x.shape[0] + workers - 1) // workers
    return 1 if x.ndim > 2 else 0
