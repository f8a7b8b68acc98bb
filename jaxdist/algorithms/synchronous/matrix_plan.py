"""Plans which worker updates which matrices, and which leaves are split evenly."""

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
PADDING, FEW = 1 / 8, 1 << 16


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

    def padded(self, i: int, x: jax.Array) -> jax.Array:
        """Pads a leaf that is split evenly with rows of zeros."""
        missing = self.rows[i] * len(self.params.assignments) - len(x)
        return jnp.pad(x, [(0, missing)] + [(0, 0)] * (x.ndim - 1)) if missing else x

    def holds(self, i: int, leaves: list[Any]) -> np.ndarray:
        """Which places in each worker's stack hold pieces of leaf i of `kinds`: bool `[workers, places]`."""
        k = next(k for k, kind in enumerate(self.kinds) if i in kind)
        pieces = [len(leaves[j]) if self.rows[j] else 1 for j in self.kinds[k]]
        counts = self.params.assignments[:, k]
        places = np.arange(counts.max()) < counts[:, None]
        places[places] = np.repeat(self.kinds[k], pieces) == i
        return places

    def stacks(self, fields: Any) -> list[list[jax.Array]]:
        """Stacks the pieces of each kind; `fields[i]` is the list of arrays of leaf i."""
        cut = [[[self.cut(i, x) for x in fields[i]] for i in kind] for kind in self.kinds]
        return [[jnp.concatenate(x) for x in zip(*kind, strict=True)] for kind in cut]

    def whole(
        self, stacks: leaf_assignment.Stacks, leaves: list[Any]
    ) -> dict[int, list[jax.Array]]:
        """The inverse of `stacks`: the arrays of each leaf, by its index."""
        result = {}
        for kind, fields in zip(self.kinds, stacks, strict=True):
            end = 0
            for i in kind:
                begin, end = end, end + (len(leaves[i]) if self.rows[i] else 1)
                result[i] = [x[begin:end, 0] if self.rows[i] else x[begin] for x in fields]
        return result


def plan_of(inner: optax.GradientTransformation, params: Params, workers: int) -> Plan:
    """The plan for parameters of these shapes.

    Raises:
      Refused: the optimizer combines leaves in another way than through totals.
    """
    like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), params)
    leaves, structure = jax.tree.flatten(like)
    return _plan(inner, (*leaves,), structure, workers, getattr(jax.config, X64))


@lru_cache(maxsize=32)
def _plan(inner: Any, leaves: tuple[Any, ...], structure: Any, workers: int, _x64: bool) -> Plan:
    like = structure.unflatten(leaves)
    whole = leafwise.split_by_leaf(inner, like)
    layered = leafwise.by_layer(inner, like, whole)
    rows = [
        _rows(x, workers) if is_layered else 0
        for x, is_layered in zip(leaves, layered, strict=True)
    ]
    while True:
        pieces = [
            x.update(shape=(n, *x.shape[1:])) if n else x for x, n in zip(leaves, rows, strict=True)
        ]
        parts = leafwise.split_by_leaf(inner, structure.unflatten(pieces))
        pairs = zip(parts.leaves, whole.leaves, strict=True)
        same = [leafwise.signature(a) == leafwise.signature(b) for a, b in pairs]
        if not any(rows) or (
            all(same) and leafwise.common_signature(parts) == leafwise.common_signature(whole)
        ):
            break
        fewer = [n * is_same for n, is_same in zip(rows, same, strict=True)]
        # If no split leaf has changed, other computations depend on the shape of one, so keep all leaves
        # whole.
        rows = fewer if fewer != rows else [0] * len(rows)
    even = [i for i, x in enumerate(leaves) if rows[i] and _is_even(x, workers)]
    by_kind: dict[Any, list[int]] = {}
    for i in sorted({*range(len(leaves))} - {*even}):
        by_kind.setdefault((pieces[i], leafwise.kind_of(parts, i)), []).append(i)
    kinds, states = [*by_kind.values()], jax.tree.leaves(parts.state)
    counts = [sum(len(leaves[i]) if rows[i] else 1 for i in kind) for kind in kinds]
    assignments = leaf_assignment.assign(
        counts, [leaf_assignment.matrix_cost(pieces[i].shape) for i, *_ in kinds], workers
    )
    of_params = Layout(assignments, [[pieces[i]] for i, *_ in kinds])
    of_state = Layout(assignments, [[states[k] for k in parts.leaves[i].state] for i, *_ in kinds])
    sent = sharded_totals.sent_bytes(parts.totals, workers)
    return Plan(rows, structure.unflatten(pieces), even, kinds, of_params, of_state, sent)


def _is_even(x: Any, workers: int) -> bool:
    padding = -len(x) % workers * math.prod(x.shape[1:])
    return padding <= max(PADDING * x.size, FEW * (x.ndim < 3))


def _rows(x: Any, workers: int) -> int:
    """The length of a piece of a leaf whose layers are independent."""
    return -(-len(x) // workers) if _is_even(x, workers) else int(x.ndim > 2)
