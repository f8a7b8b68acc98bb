"""Divides the arrays of a message into files of some megabytes, so that a process reads only its share.

An array has a grid of equal shards. Arrays whose shards lie on the same processes form a group. The files of
a group are numbered by shard, and each holds pieces of the same shard of several arrays. So a short list of
the arrays tells every reader where everything is, whatever its own sharding.
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

FILE_BYTES = 4 * 2**20
# Each file costs a request, so a process that would write more files than this makes them larger.
FILES_PER_PROCESS = 64
# A process holds several files at a time, and a failed request repeats a whole one.
MAX_FILE_BYTES = 32 * 2**20

Box = tuple[tuple[int, int], ...]  # start and stop on each axis


class Leaf(NamedTuple):
    """An array of a message.

    Attributes:
      name: its path in the message.
      shape: the shape of the whole array.
      dtype: its name.
      item_bytes: the size of one element.
      grid: the number of shards on each axis.
      group: the number of its group.
    """

    name: str
    shape: Sequence[int]
    dtype: str
    item_bytes: int
    grid: Sequence[int]
    group: int

    @property
    def shard_shape(self) -> tuple[int, ...]:
        """The shape of each shard."""
        return tuple(size // count for size, count in zip(self.shape, self.grid, strict=True))

    def find_shards(self, box: Box) -> Iterator[tuple[int, tuple[int, ...]]]:
        """The number and the first index of each shard that overlaps a box."""
        sizes = self.shard_shape
        spans = (range(a // n, -(-b // n)) for (a, b), n in zip(box, sizes, strict=True))
        for coordinates in itertools.product(*spans):
            number = 0
            for index, count in zip(coordinates, self.grid, strict=True):
                number = number * count + index
            yield number, tuple(index * n for index, n in zip(coordinates, sizes, strict=True))


class Piece(NamedTuple):
    """A part of a shard in a file.

    Attributes:
      leaf: the index of its array.
      box: its place in the shard.
      file: the number of the file among those of the shard.
      offset: its first byte in the file.
      size_bytes: its length there.
    """

    leaf: int
    box: Box
    file: int
    offset: int
    size_bytes: int


def choose_file_bytes(bytes_per_process: int) -> int:
    """The largest size of a file in a message.

    >>> [choose_file_bytes(size) // 2**20 for size in (10**6, 10**9, 10**11)]
    [4, 16, 32]
    """
    file_bytes = FILE_BYTES
    while file_bytes < MAX_FILE_BYTES and file_bytes * FILES_PER_PROCESS < bytes_per_process:
        file_bytes *= 2
    return file_bytes


def divide_leaves(leaves: Sequence[Leaf], file_bytes: int) -> list[list[Piece]]:
    """The pieces of a shard of each array, which are the same for all its shards.

    >>> small, large = (Leaf("w", shape, "float32", 4, (1, 1), 0) for shape in [(2, 3), (2048, 1024)])
    >>> for leaf_pieces in divide_leaves([small, large], FILE_BYTES):
    ...     print([(piece.file, piece.box) for piece in leaf_pieces])
    [(0, ((0, 2), (0, 3)))]
    [(1, ((0, 1024), (0, 1024))), (2, ((1024, 2048), (0, 1024)))]
    """
    ends: dict[int, tuple[int, int]] = {}  # For each group, its last file and the bytes in it.
    result: list[list[Piece]] = []
    for i, leaf in enumerate(leaves):
        result.append([])
        for box in _cut(full_box(leaf.shard_shape), file_bytes // leaf.item_bytes):
            size = math.prod(box_shape(box)) * leaf.item_bytes
            file, used = ends.get(leaf.group, (0, 0))
            if used + size > file_bytes:
                file += 1
                used = 0
            result[-1].append(Piece(i, box, file, used, size))
            ends[leaf.group] = file, used + size
    return result


def _cut(box: Box, max_size: int) -> Iterator[Box]:
    """Halves a box along its longest axis, because a reader may be sharded along any."""
    shape = box_shape(box)
    if math.prod(shape) <= max_size:
        yield box
        return
    axis = shape.index(max(shape))
    start, stop = box[axis]
    middle = (start + stop) // 2
    for half in (start, middle), (middle, stop):
        yield from _cut((*box[:axis], half, *box[axis + 1 :]), max_size)


def full_box(shape: Sequence[int]) -> Box:
    """The box of a whole array."""
    return tuple((0, size) for size in shape)


def index_to_box(index: Sequence[slice], shape: Sequence[int]) -> Box:
    """Converts the slices of a shard to a box."""
    return tuple(part.indices(size)[:2] for part, size in zip(index, shape, strict=True))


def box_shape(box: Box) -> tuple[int, ...]:
    """The shape of a box."""
    return tuple(stop - start for start, stop in box)


def shift_box(box: Box, origin: Sequence[int]) -> Box:
    """Shifts a box from the coordinates of a shard to those of the whole array."""
    return tuple((a + offset, b + offset) for (a, b), offset in zip(box, origin, strict=True))


def intersect(box: Box, other: Box) -> Box | None:
    """The part that two boxes have in common; None if there is none."""
    common = tuple((max(a, c), min(b, d)) for (a, b), (c, d) in zip(box, other, strict=True))
    return common if all(start < stop for start, stop in common) else None


def box_to_index(part: Box, within: Box) -> tuple[slice, ...]:
    """The slices that select the box `part` from an array that covers the box `within`."""
    return tuple(
        slice(a - offset, b - offset) for (a, b), (offset, _) in zip(part, within, strict=True)
    )
