"""An order of the points of a grid in which neighbors in the order are neighbors on the grid."""

import functools
import itertools

Point = tuple[int, ...]


@functools.cache
def grid_cycle(shape: Point) -> tuple[Point, ...]:
    """All points of a grid, from the origin on, each one step from the one before.

    The last is also next to the first, if two axes are longer than 1 and the number of points is even. No
    step uses a wraparound link, which small TPU slices lack.

    >>> grid_cycle((2, 3))
    ((0, 0), (0, 1), (0, 2), (1, 2), (1, 1), (1, 0))
    """
    axis = next((i for i, length in enumerate(shape) if length % 2 == 0), None)
    if axis is None:
        return _snake(shape)
    # Each layer along the even axis skips its first point, and the path returns through the skipped points.
    first, *others = _snake(shape[:axis] + shape[axis + 1 :])
    layers = range(shape[axis])
    out = [(i, point) for i in layers for point in others[:: -1 if i % 2 else 1]]
    back = [(i, first) for i in layers[:0:-1]] if others else [(i, first) for i in layers[1:]]
    return tuple((*point[:axis], i, *point[axis:]) for i, point in [(0, first), *out, *back])


def _snake(shape: Point) -> tuple[Point, ...]:
    if not shape:
        return ((),)
    inner = _snake(shape[1:])
    rows = ([(i, *point) for point in inner[:: -1 if i % 2 else 1]] for i in range(shape[0]))
    return tuple(itertools.chain(*rows))
