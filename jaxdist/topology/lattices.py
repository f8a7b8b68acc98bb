"""Lattices: rings, paths, grids and tori, with Metropolis weights."""

import numpy as np

from jaxdist.topology.base import Topology, check_count, check_size, undirected


def ring(n: int) -> Topology:
    """Every worker exchanges with the one before it and the one after it, in a circle.

        0 --- 1 --- 2 --- 3
        |                 |
        7 --- 6 --- 5 --- 4

    Degree 2 at any size, weights 1/3. Spectral gap, for n ≥ 3,

        2/3 (1 − cos(2π/n)) ≈ 13 / n²

    and 1 for n ≤ 2. With n = 2 each worker has one neighbor.

    Args:
      n: number of workers.

    Returns:
      An undirected, doubly stochastic `Topology`.

    Raises:
      Refused: n is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.ring(8)
      ring(8): 8 workers, degree 2, period 1
      >>> round(jd.topology.ring(8).spectral_gap, 4)
      0.1953
    """
    n = check_count("ring(8)", n)
    workers = np.arange(n)
    return undirected(f"ring({n})", workers, (workers + 1) % n, size=n)


def path(n: int) -> Topology:
    """A ring without one edge: the two ends have only one neighbor.

        0 --- 1 --- 2 --- 3 --- 4

    Degree 2, weights 1/3; the ends keep 2/3. Spectral gap, for n ≥ 3,

        2/3 (1 − cos(π/n)) ≈ 3.3 / n²

    a quarter of the ring's for large n, and 1 for n ≤ 2.

    Args:
      n: number of workers.

    Returns:
      An undirected, doubly stochastic `Topology`; a tree, as RelaySGD needs.

    Raises:
      Refused: n is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.path(3).matrix(0).round(2).tolist()
      [[0.67, 0.33, 0.0], [0.33, 0.33, 0.33], [0.0, 0.33, 0.67]]
    """
    n = check_count("path(8)", n)
    return undirected(f"path({n})", np.arange(n - 1), np.arange(1, n), size=n)


def chain(n: int) -> Topology:
    """The tree of lowest degree for RelaySGD: `path(n)` under the name used in the RelaySGD paper.

        0 --- 1 --- 2 --- 3 --- 4

    Degree, weights and spectral gap are those of `path`. A value crosses the chain in n − 1 steps.

    Args:
      n: number of workers.

    Returns:
      An undirected, doubly stochastic `Topology`.

    Raises:
      Refused: n is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.chain(4)
      chain(4): 4 workers, degree 2, period 1

    References:
      Vogels et al., RelaySum for Decentralized Deep Learning on Heterogeneous Data, NeurIPS 2021.
      arXiv:2110.04175
    """
    n = check_count("chain(8)", n)
    return Topology(f"chain({n})", path(n).rounds)


def grid(rows: int, columns: int) -> Topology:
    """Workers on a rectangular grid exchange with the workers above, below, left and right of them.

        0 --- 1 --- 2
        |     |     |
        3 --- 4 --- 5

    Worker (r, c) has number r · columns + c. Degree 4 inside, less at the border. The spectral gap has no
    closed form; with m the longer side it approaches

        2/5 (1 − cos(π/m)) ≈ 2 / m²

    from above. For a square m² = n, so a grid mixes about n/2 times as fast as a path.

    Args:
      rows: number of rows.
      columns: number of columns.

    Returns:
      An undirected, doubly stochastic `Topology` of rows · columns workers.

    Raises:
      Refused: a side is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.grid(2, 3)
      grid(2, 3): 6 workers, degree 3, period 1
    """
    rows = check_count("grid(2, 4)", rows, what="a number of rows")
    columns = check_count("grid(2, 4)", columns, what="a number of columns")
    check_size("grid", workers=rows * columns, links=4 * rows * columns)
    at = np.arange(rows * columns).reshape(rows, columns)
    a = np.concatenate([at[:, :-1].ravel(), at[:-1].ravel()])
    b = np.concatenate([at[:, 1:].ravel(), at[1:].ravel()])
    return undirected(f"grid({rows}, {columns})", a, b, size=at.size)


def torus(rows: int, columns: int) -> Topology:
    """A grid with wrap-around edges: every row and every column is a ring.

         |     |     |
       - 0 --- 1 --- 2 -
         |     |     |
       - 3 --- 4 --- 5 -
         |     |     |

    Worker (r, c) has number r · columns + c. Degree 4 and weights 1/5 if both sides are at least 3; along a
    side of 2 a worker has one neighbor instead of two. With both sides ≥ 3 and m the longer one, the
    spectral gap is

        2/5 (1 − cos(2π/m)) ≈ 8 / m²

    Args:
      rows: number of rows.
      columns: number of columns.

    Returns:
      An undirected, doubly stochastic `Topology` of rows · columns workers.

    Raises:
      Refused: a side is not a whole number ≥ 1.

    Example:
      >>> import jaxdist as jd
      >>> jd.topology.torus(4, 4)
      torus(4, 4): 16 workers, degree 4, period 1
    """
    rows = check_count("torus(4, 4)", rows, what="a number of rows")
    columns = check_count("torus(4, 4)", columns, what="a number of columns")
    check_size("torus", workers=rows * columns, links=4 * rows * columns)
    at = np.arange(rows * columns).reshape(rows, columns)
    a = np.concatenate([at.ravel(), at.ravel()])
    b = np.concatenate([np.roll(at, -1, axis=1).ravel(), np.roll(at, -1, axis=0).ravel()])
    return undirected(f"torus({rows}, {columns})", a, b, size=at.size)
