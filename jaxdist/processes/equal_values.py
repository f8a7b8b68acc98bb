"""Compares arrays that should be the same in all processes, without sending them."""

import hashlib

import jax
import numpy as np
from jax.core import Tracer
from jax.typing import ArrayLike

from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import as_numpy

SAMPLE_SIZE = 32  # This many elements of each array are compared.
# CPUs round differently: with the same seed, the last bits of `jax.random.normal` depend on whether the CPU
# has fused multiply-add.
TOLERANCE = 1e-3
# Process 0 may prepare data first, and the program that follows would wait for it too.
WAIT_SECONDS = 86_400.0
SAME_SOURCE = (
    "draw it with the same seed, as jax.random.key(0) or np.random.default_rng(0), or read it from the "
    "same file"
)


def check_close(name: str, tree: PyTree, *, advice: str = SAME_SOURCE) -> None:
    """Checks that a sample of each array matches process 0. All processes must call this function.

    Args:
      name: what the arrays are.
      tree: process-local arrays. Arrays that span several processes are skipped, and so are traced ones.
      advice: the suggested fix.

    Raises:
      Refused: in all processes, if an array of any process differs by more than rounding.
    """
    rank, process_count = coordinator.rank_and_size()
    if process_count == 1:
        return

    samples = {
        f"{name}{jax.tree_util.keystr(path)}": _sample_elements(x)
        for path, x in jax.tree_util.tree_leaves_with_path(tree)
        if not isinstance(x, Tracer) and getattr(x, "is_fully_addressable", True)
    }
    reference_samples = coordinator.broadcast_json(
        f"numbers of {name}", samples, seconds=WAIT_SECONDS
    )

    with barriers.share_refusal(f"refused {name}"):
        for leaf in {**reference_samples, **samples}:
            difference = _find_difference(samples.get(leaf), reference_samples.get(leaf))
            if difference:
                actual, expected = difference
                raise Refused(
                    f"{leaf} holds {actual} in process {rank} and {expected} in process 0: expected "
                    f"the same in every process; {advice}"
                )


def digest(tree: PyTree) -> str:
    """A short hash of all names, shapes and bits.

    >>> digest({"x": np.zeros(3)}) == digest({"x": np.zeros(3)})
    True
    >>> digest({"x": np.zeros(3)}) == digest({"x": np.float64([0, 0, 1e-300])})
    False
    """
    hasher = hashlib.sha256()
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        x = as_numpy(leaf)
        hasher.update(f"{jax.tree_util.keystr(path)} {x.dtype} {x.shape}".encode())
        hasher.update(np.ascontiguousarray(x).reshape(-1).view(np.uint8).data)
    return hasher.hexdigest()[:12]


def _sample_elements(x: ArrayLike) -> list[float]:
    """Returns up to `SAMPLE_SIZE` evenly spaced elements of an array."""
    array = as_numpy(x)
    indices = np.linspace(0, array.size - 1, min(array.size, SAMPLE_SIZE)).astype(int)
    # The numbers have few digits, because process 0 sends them to all.
    return [float(f"{x:.5g}") for x in np.real(array.flat[indices]).astype(float)]


def _find_difference(a: list[float] | None, b: list[float] | None) -> tuple[str, str] | None:
    """The first numbers of two samples that differ by more than rounding.

    >>> _find_difference([1.0, 2.0], [1.0, 2.000001]), _find_difference([1.0, 2.0], [1.0, 3.0])
    (None, ('2', '3'))
    """
    if a is None or b is None or len(a) != len(b):
        return f"{len(a or [])} numbers", f"{len(b or [])}"

    scale = np.abs(np.array(b)[np.isfinite(b)]).max(initial=0)
    matches = np.isclose(a, b, rtol=0, atol=TOLERANCE * scale, equal_nan=True)
    for x, y, is_close in zip(a, b, matches, strict=True):
        if not is_close:
            return f"{x:.4g}", f"{y:.4g}"
    return None
