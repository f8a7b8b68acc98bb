"""Compares arrays that should be the same in all processes, without sending them."""

import hashlib
from typing import Any

import jax
import numpy as np
from jax.core import Tracer

from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import as_numpy

SAMPLE = 32  # elements of each array that are compared
# CPUs round differently: with the same seed, the last bits of `jax.random.normal` depend on whether the CPU
# has fused multiply-add.
TOLERANCE = 1e-3
DAY = 86_400.0  # Process 0 may prepare data first; the program that follows would wait too.


def check_close(name: str, tree: PyTree) -> None:
    """Checks that a sample of each array matches process 0. All processes must call this function.

    Args:
      name: what the arrays are.
      tree: process-local arrays. Arrays that span several processes are skipped, and so are traced ones.

    Raises:
      Refused: in all processes, if an array of any process differs by more than rounding.
    """
    process, count = coordinator.rank_and_size()
    if count == 1:
        return
    mine = {
        f"{name}{jax.tree_util.keystr(path)}": _sample(x)
        for path, x in jax.tree_util.tree_leaves_with_path(tree)
        if not isinstance(x, Tracer) and getattr(x, "is_fully_addressable", True)
    }
    first = coordinator.broadcast_json(f"numbers of {name}", mine, seconds=DAY)
    with barriers.refusing_together(f"refused {name}"):
        for leaf in {**first, **mine}:
            if differ := _first_difference(mine.get(leaf), first.get(leaf)):
                raise Refused(
                    f"{leaf} holds {differ[0]} in process {process} and {differ[1]} in process 0: expected "
                    "the same in every process; draw it with the same seed, as jax.random.key(0) or "
                    "np.random.default_rng(0), or read it from the same file"
                )


def digest(tree: PyTree) -> str:
    """A short hash of all names, shapes and bits.

    >>> digest({"x": np.zeros(3)}) == digest({"x": np.zeros(3)})
    True
    >>> digest({"x": np.zeros(3)}) == digest({"x": np.float64([0, 0, 1e-300])})
    False
    """
    whole = hashlib.sha256()
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        x = as_numpy(leaf)
        whole.update(f"{jax.tree_util.keystr(path)} {x.dtype} {x.shape}".encode())
        whole.update(np.ascontiguousarray(x).reshape(-1).view(np.uint8).data)
    return whole.hexdigest()[:12]


def _sample(x: Any) -> list[float]:
    """Returns up to `SAMPLE` evenly spaced elements of an array."""
    array = as_numpy(x)
    places = np.linspace(0, array.size - 1, min(array.size, SAMPLE)).astype(int)
    # The numbers have few digits, because process 0 sends them to all.
    return [float(f"{x:.5g}") for x in np.real(array.flat[places]).astype(float)]


def _first_difference(a: list[float] | None, b: list[float] | None) -> tuple[str, str] | None:
    """The first numbers of two samples that differ by more than rounding.

    >>> _first_difference([1.0, 2.0], [1.0, 2.000001]), _first_difference([1.0, 2.0], [1.0, 3.0])
    (None, ('2', '3'))
    """
    if a is None or b is None or len(a) != len(b):
        return f"{len(a or [])} numbers", f"{len(b or [])}"
    size = np.abs(np.array(b)[np.isfinite(b)]).max(initial=0)
    close = np.isclose(a, b, rtol=0, atol=TOLERANCE * size, equal_nan=True)
    pairs = zip(a, b, close, strict=True)
    return next(((f"{x:.4g}", f"{y:.4g}") for x, y, same in pairs if not same), None)
