"""Assigns whole arrays to workers, and sends each worker the arrays that are assigned to it.

Arrays of one *kind* have the same shapes, and are kept in *stacks* `[arrays, ...]`. A worker's *assignment*
is the number of arrays that it has of each kind. All workers run one program, so each keeps its arrays in
flat buffers of the same length, one for each dtype.

A worker of several devices cannot branch on its assignment, because collectives inside a branch deadlock. Its
traced index stands for the assignment. Each stack is then padded with zeros to its largest length.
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
from jaxdist.worker import flat, layout, segments
from jaxdist.worker.precision import widened

# A list of stacks for each kind. If the entries are shapes, they are those of a single array, not of a stack.
Stacks = Sequence[Sequence[Any]]
Assignment = Sequence[int] | jax.Array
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

    def packed(self, stacks: Stacks, assignment: Assignment) -> Buffers:
        """The buffers of one worker, from stacks of its arrays."""
        arrays = jax.tree.leaves(
            self._zero_padded(stacks, assignment) if isinstance(assignment, jax.Array) else stacks
        )

        def buffer(dtype: str, length: int) -> jax.Array:
            parts = [x for x in arrays if str(x.dtype) == dtype]
            if not isinstance(assignment, jax.Array):
                return segments.concatenated(parts, length) if parts else jnp.zeros(length, dtype)
            vectors = [*map(flat.flatten, parts)]
            starts = self._starts(dtype)
            return segments.regrouped(vectors, [length], write_at=starts, row=assignment)[0]

        return {dtype: buffer(dtype, int(sizes.max())) for dtype, sizes in self.sizes().items()}

    def unpacked(self, buffers: Buffers, assignment: Assignment) -> list[list[jax.Array]]:
        """The inverse of `packed`."""
        counts = (
            self.assignments.max(0) if isinstance(assignment, jax.Array) else np.asarray(assignment)
        )

        def vectors(dtype: str) -> list[jax.Array]:
            sizes = self._lengths(dtype, counts).tolist()
            if not isinstance(assignment, jax.Array):
                return segments.cut(buffers[dtype], sizes)
            return segments.regrouped(
                [buffers[dtype]], sizes, read_at=self._starts(dtype), row=assignment
            )

        parts = {dtype: iter(vectors(dtype)) for dtype in buffers}
        stacks = [
            [flat.unflatten(next(parts[str(x.dtype)]), (int(n), *x.shape)) for x in fields]
            for n, fields in zip(counts, self.like, strict=True)
        ]
        return (
            self._zero_padded(stacks, assignment) if isinstance(assignment, jax.Array) else stacks
        )

    def table(self, stacks: Stacks) -> Buffers:
        """The buffers of all workers, `[workers, ...]`, from whole stacks."""
        rows = map(self.packed, self._by_worker(stacks), self.assignments.tolist())
        return jax.tree.map(lambda *x: layout.split(jnp.stack(x), 1), *rows)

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
        rows = {
            dtype: segments.cut(worker.sum(_placed(buffers[dtype], sizes)), sizes.tolist())
            for dtype, sizes in self.sizes().items()
        }
        return self._assemble_stacks(
            [{dtype: x[i] for dtype, x in rows.items()} for i in self._holders()]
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

    def _lengths(self, dtype: str, counts: np.ndarray) -> np.ndarray:
        """The entries of each stack of a dtype, for assignments `[..., kinds]`."""
        stacks = [(k, x) for k, fields in enumerate(self.like) for x in fields]
        return np.stack([counts[..., k] * x.size for k, x in stacks if str(x.dtype) == dtype], -1)

    def _starts(self, dtype: str) -> np.ndarray:
        """Where the stacks of a dtype begin in each worker's buffer: `[workers, stacks]`."""
        lengths = self._lengths(dtype, self.assignments)
        return np.cumsum(lengths, 1) - lengths

    def _zero_padded(self, stacks: Stacks, me: jax.Array) -> list[list[jax.Array]]:
        """Sets the arrays beyond this worker's assignment to zero."""

        def masked(x: jax.Array, count: jax.Array) -> jax.Array:
            return jnp.where(
                lax.broadcasted_iota(jnp.int32, x.shape, 0) < count, x, jnp.zeros_like(x)
            )

        counts = jnp.asarray(self.assignments, jnp.int32)[me]
        return [[masked(x, n) for x in fields] for fields, n in zip(stacks, counts, strict=True)]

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
        arrays = jax.tree.leaves(self._by_worker(stacks))
        return {
            dtype: segments.concatenated(
                [x for x in arrays if str(x.dtype) == dtype], int(sizes.sum())
            )
            for dtype, sizes in self.sizes().items()
        }

    def _own_buffers(self, lines: Buffers) -> Buffers:
        """Slices this worker's segment out of each flat buffer, zero-padded to the longest segment."""

        def row(line: jax.Array, sizes: np.ndarray) -> jax.Array:
            length = int(sizes.max())
            if layout.is_split(line.size):  # Zeros overwrite what follows the segment.
                ends = np.cumsum(sizes)[:, None]
                [mine] = segments.regrouped(
                    [line, jnp.zeros(length, line.dtype)],
                    [length],
                    write_at=ends * [0, 1],
                    read_at=ends - sizes[:, None],
                    row=worker.index(),
                )
                return mine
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


def _placed(buffer: jax.Array, sizes: np.ndarray) -> jax.Array:
    """The segments of all workers in one vector, with zeros for those of the others."""
    total = int(sizes.sum())
    if layout.is_split(total):
        begins = (np.cumsum(sizes) - sizes)[:, None]
        return segments.regrouped([buffer], [total], write_at=begins, row=worker.index())[0]
    zeros = jnp.zeros(total + len(buffer), buffer.dtype)
    return lax.dynamic_update_slice_in_dim(zeros, buffer, _begin(sizes), 0)[:total]
