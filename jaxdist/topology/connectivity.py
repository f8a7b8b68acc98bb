"""Connected components of a graph given by its edges."""

from collections.abc import Sequence

import numpy as np


def components(a: np.ndarray, b: np.ndarray, *, size: int) -> np.ndarray:
    """The connected component of each worker, with edges taken in both directions.

    Args:
      a: one end of each edge.
      b: the other end.
      size: number of workers.

    Returns:
      For each worker the lowest member of its component; all zero if and only if the graph is connected.

    Example:
      >>> components(np.array([1, 2]), np.array([2, 3]), size=5).tolist()
      [0, 1, 1, 1, 4]
    """
    return _lowest_members(a, b, size, connection="weak")


def strong_components(senders: np.ndarray, receivers: np.ndarray, *, size: int) -> np.ndarray:
    """The strongly connected component of each worker, in the same form as `components`."""
    return _lowest_members(senders, receivers, size, connection="strong")


def describe(labels: np.ndarray) -> str:
    """Formats the components as short text.

    Example:
      >>> describe(np.array([0, 0, 2, 0, 2]))
      '{0, 1, 3}, {2, 4}'
    """
    groups = [np.flatnonzero(labels == label).tolist() for label in np.unique(labels)[:4]]
    text = ", ".join("{" + ", ".join(_shortened(group, most=6)) + "}" for group in groups)
    more = len(np.unique(labels)) - len(groups)
    return f"{text} and {more} more" if more else text


def _shortened(group: Sequence[int], *, most: int) -> list[str]:
    if len(group) <= most:
        return [str(worker) for worker in group]
    return [*(str(worker) for worker in group[: most - 2]), "...", str(group[-1])]


def _lowest_members(
    start: np.ndarray, end: np.ndarray, size: int, *, connection: str
) -> np.ndarray:
    # Importing SciPy's graph routines takes a quarter of a second.
    from scipy.sparse import coo_array
    from scipy.sparse.csgraph import connected_components

    edges = coo_array((np.ones(len(start), bool), (start, end)), shape=(size, size))
    _, labels = connected_components(edges, connection=connection)
    # The first worker with a label is the lowest member of its component.
    _, lowest, component = np.unique(labels, return_index=True, return_inverse=True)
    return lowest[component]
