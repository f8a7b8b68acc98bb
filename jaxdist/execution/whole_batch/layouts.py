"""Says where the rows of each part lie in an array of the whole batch, and cuts and joins such arrays."""

import enum
import math
from collections.abc import Hashable, Iterable, Sequence
from fractions import Fraction
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np


class Order(enum.IntEnum):
    """How well the rows of a part match those of the whole batch. An operation passes on the largest."""

    KEPT = 0  # They lie as the layout says.
    LOOSE = 1  # They are cut into chunks that differ between the two.
    PADDED = 2
    MIXED = 3  # Each depends on several examples.


class Layout(NamedTuple):
    """The axis of the examples consists of segments, and each part has its slice of every segment.

    Attributes:
      repeats: how often the segments repeat: twice for two views that are concatenated. It is a fraction if
        a part ends in the middle of a row, as in `x.reshape(2, -1)`.
      shares: the relative lengths of the segments, such as those of labeled and unlabeled examples.
      order: whether all that holds.
      is_sorted: whether each part has sorted its own rows, as for experts.
      piece: what tells one chunk of the rows from the others; None if the array has all rows.
    """

    repeats: Fraction = Fraction(1)
    shares: tuple[int, ...] = (1,)
    order: Order = Order.KEPT
    is_sorted: bool = False
    piece: Hashable = None

    @property
    def is_known(self) -> bool:
        """Whether the array of the whole batch can be joined from those of the parts."""
        return self.order is Order.KEPT and not self.is_sorted and self.piece is None

    def is_aligned(self, length: int) -> bool:
        """Whether each segment has whole rows, on an axis that has this length in a part."""
        return self.repeats.denominator == 1 and length % (self.repeats * sum(self.shares)) == 0

    def list_segments(self, length: int) -> list[int]:
        """The length of each segment, on an axis that has this length in a part."""
        unit = int(length / (self.repeats * sum(self.shares)))
        return [unit * share for share in self.shares] * int(self.repeats)

    def with_segments(self, lengths: Sequence[int]) -> Layout:
        """The layout that has these segments.

        >>> Layout().with_segments([4, 4])[:2], Layout().with_segments([2, 14])[:2]
        ((Fraction(2, 1), (1,)), (Fraction(1, 1), (1, 7)))
        """
        unit = math.gcd(*lengths)
        if len(set(lengths)) == 1:
            return self._replace(repeats=Fraction(len(lengths)), shares=(1,))
        return self._replace(repeats=Fraction(1), shares=tuple(x // unit for x in lengths))

    def repeat(self, times: Fraction | int) -> Layout:
        """The layout of an axis that is merged with axes of this size before it."""
        return self._replace(repeats=self.repeats * times)


PLAIN = Layout()
MIXED = Layout(order=Order.MIXED)


def merge_layouts(layouts: Iterable[Layout | None]) -> Layout | None:
    """The layout of a result whose operands have these; `MIXED` if their rows do not match.

    None fits any other, as for random numbers.
    """
    given = {x for x in layouts if x is not None}
    if not given:
        return None
    kept = {x for x in given if x.order is Order.KEPT}
    pieces = {x.piece for x in given if x.piece is not None or x.order is Order.KEPT}
    if len(kept) > 1 or len(pieces) > 1 or len({x.is_sorted for x in given}) > 1:
        return MIXED
    return max(given, key=lambda x: (x.order, x.piece is not None, x.repeats, x.shares))


def join_rows(parts: jax.Array, layout: Layout, shape: tuple[int, ...]) -> jax.Array:
    """The array of the whole batch, from the stacked ones of all parts. `layout` is a flat one."""
    repeats = int(layout.repeats)
    segments = _split_shares(parts.reshape(len(parts), repeats, -1), layout)
    return jnp.concatenate([x.swapaxes(0, 1).reshape(repeats, -1) for x in segments], 1).reshape(
        shape
    )


def cut_rows(whole: jax.Array, layout: Layout, shape: tuple[int, ...]) -> jax.Array:
    """The inverse of `join_rows`, for parts of this shape.

    >>> cut_rows(jnp.arange(8), PLAIN.repeat(2), (4,)).tolist()
    [[0, 1, 4, 5], [2, 3, 6, 7]]
    """
    repeats = int(layout.repeats)
    parts = whole.size // math.prod(shape)
    segments = _split_shares(whole.reshape(repeats, -1), layout)
    stacked = [x.reshape(repeats, parts, -1).swapaxes(0, 1) for x in segments]
    return jnp.concatenate(stacked, 2).reshape(parts, *shape)


def _split_shares(x: jax.Array, layout: Layout) -> list[jax.Array]:
    unit = x.shape[-1] // sum(layout.shares)
    return jnp.split(x, np.cumsum(layout.shares[:-1], dtype=int) * unit, -1)
