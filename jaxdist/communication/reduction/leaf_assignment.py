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
from jaxdist.worker.precision import upcast

# A list of stacks for each kind. If the entries are shapes, they are those of a single array, not of a stack.
Stacks = Sequence[Sequence[Any]]
Assignment = Sequence[int] | jax.Array
Buffers = dict[str, Any]  # by the name of the dtype


def assign(counts: Sequence[int], costs: Sequence[float], workers: int) -> np.ndarray:
    """Assigns arrays greedily, the most expensive first, to the least loaded worker: `[workers, kinds]`.

    >>> assign([4, 1], [1.0, 3.0], 2).tolist()
    [[1, 1], [3, 0]]
    """
    assignments = np.zeros((workers, len(counts)), int)
    loads = [(0.0, i) for i in range(workers)]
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

    def pack(self, stacks: Stacks, assignment: Assignment) -> Buffers:
        """The buffers of one worker, from stacks of its arrays."""
        if isinstance(assignment, jax.Array):
            stacks = self._zero_unassigned(stacks, assignment)
        arrays = jax.tree.leaves(stacks)

        def pack_dtype(dtype: str, length: int) -> jax.Array:
            parts = [x for x in arrays if str(x.dtype) == dtype]
            if not isinstance(assignment, jax.Array):
                return (
                    segments.concatenate_flat(parts, length) if parts else jnp.zeros(length, dtype)
                )
            vectors = [*map(flat.flatten, parts)]
            starts = self._starts(dtype)
            return segments.regroup(vectors, [length], write_at=starts, row=assignment)[0]

        return {dtype: pack_dtype(dtype, int(sizes.max())) for dtype, sizes in self.sizes().items()}

    def unpack(self, buffers: Buffers, assignment: Assignment) -> list[list[jax.Array]]:
        """The inverse of `pack`."""
        if isinstance(assignment, jax.Array):
            counts = self.assignments.max(0)
        else:
            counts = np.asarray(assignment)

        def cut_buffer(dtype: str) -> list[jax.Array]:
            sizes = self._lengths(dtype, counts).tolist()
            if not isinstance(assignment, jax.Array):
                return segments.cut(buffers[dtype], sizes)
            return segments.regroup(
                [buffers[dtype]], sizes, read_at=self._starts(dtype), row=assignment
            )

        parts = {dtype: iter(cut_buffer(dtype)) for dtype in buffers}
        stacks = []
        for count, fields in zip(counts.tolist(), self.like, strict=True):
            stacks.append(
                [flat.unflatten(next(parts[str(x.dtype)]), (count, *x.shape)) for x in fields]
            )

        if isinstance(assignment, jax.Array):
            return self._zero_unassigned(stacks, assignment)
        return stacks

    def table(self, stacks: Stacks) -> Buffers:
        """The buffers of all workers, `[workers, ...]`, from whole stacks."""
        rows = map(self.pack, self._split_by_worker(stacks), self.assignments.tolist(), strict=True)
        return jax.tree.map(lambda *x: layout.split(jnp.stack(x), 1), *rows)

    def stacks(self, table: Buffers) -> list[list[jax.Array]]:
        """The inverse of `table`."""
        rows = [jax.tree.map(lambda x, i=i: x[i], table) for i in self._holders()]
        return self._assemble_stacks(rows)

    def take_own_row(self, stacks: Stacks) -> Buffers:
        """This worker's row of `table`."""
        return self._own_buffers(self._concatenate_rows(stacks))

    def is_mostly_padding(self) -> bool:
        """Whether the table is mostly padding, as with more workers than arrays."""
        sizes = self.sizes().values()
        return sum(len(x) * x.max() for x in sizes) > 2 * sum(x.sum() for x in sizes)

    def scattered_mean(self, stacks: Stacks, dtype: Any) -> Buffers:
        """This worker's row of the mean table; `dtype` as for `worker.mean`."""
        if self.is_mostly_padding():
            return self._own_buffers(worker.mean(self._concatenate_rows(stacks), dtype))
        workers = len(self.assignments)
        table = self.table(stacks)
        sums = worker.reduce_scatter(upcast(table), dtype)
        return {name: (x[0] / workers).astype(name) for name, x in sums.items()}

    def gather(self, buffers: Buffers) -> list[list[jax.Array]]:
        """The whole stacks, the same for every worker, from each worker's buffers."""
        if not self.is_mostly_padding():
            return self.stacks(worker.all_gather(buffers))
        rows = {
            dtype: segments.cut(
                worker.sum(_place_own_segment(buffers[dtype], sizes)), sizes.tolist()
            )
            for dtype, sizes in self.sizes().items()
        }
        return self._assemble_stacks([_take_row(rows, i) for i in self._holders()])

    def bytes(self, dtype: Any) -> int:
        """The bytes that a worker sends in `scattered_mean` and `gather` together."""
        total = 0
        for name, sizes in self.sizes().items():
            wide = jnp.dtype(worker.accumulation_dtype(jnp.dtype(name))).itemsize
            summed = wide if dtype is None else jnp.dtype(dtype).itemsize
            if self.is_mostly_padding():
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

    def _zero_unassigned(self, stacks: Stacks, me: jax.Array) -> list[list[jax.Array]]:
        """Sets the arrays beyond this worker's assignment to zero."""

        def mask(x: jax.Array, count: jax.Array) -> jax.Array:
            is_assigned = lax.broadcasted_iota(jnp.int32, x.shape, 0) < count
            return jnp.where(is_assigned, x, jnp.zeros_like(x))

        counts = jnp.asarray(self.assignments, jnp.int32)[me]
        return [[mask(x, n) for x in fields] for fields, n in zip(stacks, counts, strict=True)]

    def _holders(self) -> list[int]:
        return np.flatnonzero(self.assignments.any(1)).tolist()

    def _split_by_worker(self, stacks: Stacks) -> list[Stacks]:
        all_ends = np.cumsum(self.assignments, 0).tolist()
        worker_stacks = []
        for counts, ends in zip(self.assignments.tolist(), all_ends, strict=True):
            own_stacks = []
            for fields, count, end in zip(stacks, counts, ends, strict=True):
                if count:
                    own_stacks.append([x[end - count : end] for x in fields])
            worker_stacks.append(own_stacks)
        return worker_stacks

    def _assemble_stacks(self, rows: list[Buffers]) -> list[list[jax.Array]]:
        def concatenate(*stacks: jax.Array) -> jax.Array:
            return jnp.concatenate([stack for stack in stacks if len(stack)])

        worker_stacks = [
            self.unpack(row, self.assignments[i])
            for row, i in zip(rows, self._holders(), strict=True)
        ]
        if not worker_stacks:
            return []
        return jax.tree.map(concatenate, *worker_stacks)

    def _concatenate_rows(self, stacks: Stacks) -> Buffers:
        """The rows of the table, concatenated without padding."""
        arrays = jax.tree.leaves(self._split_by_worker(stacks))
        buffers = {}
        for dtype, sizes in self.sizes().items():
            parts = [x for x in arrays if str(x.dtype) == dtype]
            buffers[dtype] = segments.concatenate_flat(parts, int(sizes.sum()))
        return buffers

    def _own_buffers(self, vectors: Buffers) -> Buffers:
        """Slices this worker's segment out of each flat buffer, zero-padded to the longest segment."""

        def slice_own(vector: jax.Array, sizes: np.ndarray) -> jax.Array:
            length = int(sizes.max())
            if layout.is_split(vector.size):  # Zeros overwrite what follows the segment.
                ends = np.cumsum(sizes)[:, None]
                [segment] = segments.regroup(
                    [vector, jnp.zeros(length, vector.dtype)],
                    [length],
                    write_at=ends * [0, 1],
                    read_at=ends - sizes[:, None],
                    row=worker.index(),
                )
                return segment
            x = lax.dynamic_slice_in_dim(
                jnp.pad(vector, (0, length)), _get_own_offset(sizes), length
            )
            return jnp.where(jnp.arange(length) < jnp.asarray(sizes)[worker.index()], x, 0)

        return {dtype: slice_own(vectors[dtype], sizes) for dtype, sizes in self.sizes().items()}


def matrix_cost(shape: Sequence[int]) -> float:
    """r r (r + 2 c) for r rows and c >= r columns: the multiplications of a Newton-Schulz iteration.

    >>> matrix_cost((1, 8, 2)), matrix_cost((5,))
    (72.0, 11.0)
    """
    first, *others = [size for size in shape if size != 1] or [1]
    r, c = sorted((first, math.prod(others)))
    return float(r * r * (r + 2 * c))


def _take_row(table: Buffers, i: int) -> Buffers:
    return {dtype: rows[i] for dtype, rows in table.items()}


def _get_own_offset(sizes: np.ndarray) -> jax.Array:
    return jnp.asarray(np.cumsum(sizes) - sizes)[worker.index()]


def _place_own_segment(buffer: jax.Array, sizes: np.ndarray) -> jax.Array:
    """The segments of all workers in one vector, with zeros for those of the others."""
    total = int(sizes.sum())
    if layout.is_split(total):
        begins = (np.cumsum(sizes) - sizes)[:, None]
        return segments.regroup([buffer], [total], write_at=begins, row=worker.index())[0]
    zeros = jnp.zeros(total + len(buffer), buffer.dtype)
    return lax.dynamic_update_slice_in_dim(zeros, buffer, _get_own_offset(sizes), 0)[:total]
