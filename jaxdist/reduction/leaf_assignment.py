"""Assigns whole arrays to workers, and sends each worker the arrays that are assigned to it.

Arrays of one *kind* have the same shapes, and are kept in *stacks* `[arrays, ...]`. A worker's *assignment*
is the number of arrays that it has of each kind. All workers run one program, so each keeps its arrays in
flat buffers of the same length, one for each dtype.
"""

import heapq
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist import worker
from jaxdist.worker.precision import widened

# A list of stacks for each kind. If the entries are shapes, they are those of a single array, not of a stack.
Stacks = Sequence[Sequence[Any]]
Buffers = dict[str, Any]  # by the name of the dtype


def assign(counts: Sequence[int], costs: Sequence[float], workers: int) -> np.ndarray:
    """Assigns arrays greedily, the most expensive first, to the least loaded worker: `[workers, kinds]`.

    >>> assign([4, 1], [1.0, 3.0], 2).tolist()
    [[1, 1], [3, 0]]
    """
    assignments, loads = np.zeros((workers, len(counts)), int), [(0.0, i) for i in range(workers)]
    for kind in sorted(range(len(counts)), key=lambda kind: -costs[kind]):
        for _ in range(counts[kind]):
            load, i = loads[0]
            heapq.heapreplace(loads, (load + costs[kind], i))
            assignments[i, kind] += 1
    return assignments


class Layout(NamedTuple):
    """The layout of all workers' arrays in their flat buffers.

    Attributes:
      assignments: the assignments of all workers, `[workers, kinds]`, as returned by `assign`. Worker 0 has
        the first arrays of each stack.
      like: the shapes of one array of each stack.
    """

    assignments: np.ndarray
    like: Stacks

    def sizes(self) -> dict[str, np.ndarray]:
        """The number of entries that each worker has, by dtype."""
        sizes: dict[str, np.ndarray] = {}
        for counts, fields in zip(self.assignments.T, self.like, strict=True):
            for x in fields:
                sizes[str(x.dtype)] = sizes.get(str(x.dtype), 0) + counts * x.size
        return sizes

    def packed(self, stacks: Stacks) -> Buffers:
        """The buffers of one worker, from stacks of its arrays."""
        flat = [x.ravel() for fields in stacks for x in fields]
        return {
            dtype: _concatenate_padded(
                [x for x in flat if str(x.dtype) == dtype], int(sizes.max()), dtype
            )
            for dtype, sizes in self.sizes().items()
        }

    def unpacked(self, buffers: Buffers, assignment: Sequence[int]) -> list[list[jax.Array]]:
        """The inverse of `packed`."""
        taken = dict.fromkeys(buffers, 0)

        def stack(count: int, x: Any) -> jax.Array:
            begin, dtype = taken[str(x.dtype)], str(x.dtype)
            taken[dtype] += count * x.size
            return buffers[dtype][begin : taken[dtype]].reshape(count, *x.shape)

        return [
            [stack(int(n), x) for x in fields]
            for n, fields in zip(assignment, self.like, strict=True)
        ]

    def table(self, stacks: Stacks) -> Buffers:
        """The buffers of all workers, `[workers, ...]`, from whole stacks."""
        rows = [*map(self.packed, self._by_worker(stacks))]
        return jax.tree.map(lambda *x: jnp.stack(x), *rows)

    def stacks(self, table: Buffers) -> list[list[jax.Array]]:
        """The inverse of `table`."""
        return self._assemble_stacks(
            [jax.tree.map(lambda x, i=i: x[i], table) for i in self._holders()]
        )

    def mine(self, stacks: Stacks) -> Buffers:
        """This worker's row of `table`."""
        return self._own_buffers(self._concatenated(stacks))

    def is_padded_much(self) -> bool:
        """Whether the table is mostly padding, as with more workers than arrays."""
        sizes = self.sizes().values()
        return sum(len(x) * x.max() for x in sizes) > 2 * sum(x.sum() for x in sizes)

    def scattered_mean(self, stacks: Stacks, dtype: Any) -> Buffers:
        """This worker's row of the mean table; `dtype` as for `worker.mean`."""
        if self.is_padded_much():
            return self._own_buffers(worker.mean(self._concatenated(stacks), dtype))
        workers, table = len(self.assignments), self.table(stacks)
        sums = worker.reduce_scatter(widened(table), dtype)
        return {name: (x[0] / workers).astype(name) for name, x in sums.items()}

    def gathered(self, buffers: Buffers) -> list[list[jax.Array]]:
        """The whole stacks, the same for every worker, from each worker's buffers."""
        if not self.is_padded_much():
            return self.stacks(worker.all_gather(buffers))
        lines, sizes = {}, self.sizes()
        for dtype, x in buffers.items():
            zeros = jnp.zeros(int(sizes[dtype].sum()) + len(x), x.dtype)
            placed = lax.dynamic_update_slice_in_dim(zeros, x, _begin(sizes[dtype]), 0)
            lines[dtype] = worker.sum(placed[: int(sizes[dtype].sum())])
        begins = {dtype: np.cumsum(x) - x for dtype, x in sizes.items()}
        return self._assemble_stacks(
            [{dtype: x[begins[dtype][i] :] for dtype, x in lines.items()} for i in self._holders()]
        )

    def bytes(self, dtype: Any) -> int:
        """The bytes that a worker sends in `scattered_mean` and `gathered` together."""
        total = 0
        for name, sizes in self.sizes().items():
            wide = jnp.dtype(worker.accumulation_dtype(jnp.dtype(name))).itemsize
            summed = wide if dtype is None else jnp.dtype(dtype).itemsize
            if self.is_padded_much():
                total += sizes.sum() * (summed + wide)
            else:
                total += sizes.max() * (len(sizes) * summed + jnp.dtype(name).itemsize)
        return int(total)

    def _holders(self) -> list[int]:
        return np.flatnonzero(self.assignments.any(1)).tolist()

    def _by_worker(self, stacks: Stacks) -> list[Stacks]:
        ends = np.cumsum(self.assignments, 0)
        return [
            [
                [x[end - n : end] for x in fields]
                for fields, n, end in zip(stacks, *row, strict=True)
                if n
            ]
            for row in zip(self.assignments.tolist(), ends.tolist(), strict=True)
        ]

    def _assemble_stacks(self, rows: list[Buffers]) -> list[list[jax.Array]]:
        each = [
            self.unpacked(x, self.assignments[i])
            for x, i in zip(rows, self._holders(), strict=True)
        ]
        return (
            jax.tree.map(lambda *x: jnp.concatenate([y for y in x if len(y)]), *each)
            if each
            else []
        )

    def _concatenated(self, stacks: Stacks) -> Buffers:
        """The rows of the table, concatenated without padding."""
        flat = [x.ravel() for x in jax.tree.leaves(self._by_worker(stacks))]
        return {
            dtype: jnp.concatenate([x for x in flat if str(x.dtype) == dtype])
            for dtype in self.sizes()
        }

    def _own_buffers(self, lines: Buffers) -> Buffers:
        """Slices this worker's segment out of each flat buffer, zero-padded to the longest segment."""

        def row(line: jax.Array, sizes: np.ndarray) -> jax.Array:
            length = int(sizes.max())
            x = lax.dynamic_slice_in_dim(jnp.pad(line, (0, length)), _begin(sizes), length)
            return jnp.where(jnp.arange(length) < jnp.asarray(sizes)[worker.index()], x, 0)

        return {dtype: row(lines[dtype], sizes) for dtype, sizes in self.sizes().items()}


def matrix_cost(shape: Sequence[int]) -> float:
    """r r (r + 2 c) for r rows and c >= r columns: the multiplications of a Newton-Schulz iteration.

    >>> matrix_cost((1, 8, 2)), matrix_cost((5,))
    (72.0, 11.0)
    """
    first, *others = [size for size in shape if size != 1] or [1]
    r, c = sorted((first, math.prod(others)))
    return float(r * r * (r + 2 * c))


def _begin(sizes: np.ndarray) -> jax.Array:
    return jnp.asarray(np.cumsum(sizes) - sizes)[worker.index()]


def _concatenate_padded(parts: list[jax.Array], length: int, dtype: str) -> jax.Array:
    return jnp.concatenate([*parts, jnp.zeros(length - sum(map(len, parts)), dtype)])
