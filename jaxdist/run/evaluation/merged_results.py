"""Merges the results of an evaluation's batches on the host."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import Refused
from jaxdist.execution.loss import declared_metrics
from jaxdist.execution.loss.declared_metrics import Declared
from jaxdist.execution.metrics import Rows
from jaxdist.type_aliases import PyTree


class MergedResults:
    """Adds up or concatenates the results of `measure`, batch after batch, in NumPy.

    A value of `jd.metrics` is merged as it declares.

    Args:
      name: the name of the evaluation, for messages.
      merge: `"sum"` or `"stack"`.
      axis: the axis of the examples.

    Attributes:
      count: the number of results so far.

    Example:
      >>> merged = MergedResults("test", "sum")
      >>> merged.add({"n": np.int32(2)})
      >>> merged.add({"n": np.int32(3)})
      >>> merged.result()
      {'n': np.int64(5)}
    """

    def __init__(self, name: str, merge: str, *, axis: int = 0) -> None:
        self.count = 0
        self._name = name
        self._is_sum = merge == "sum"
        self._axis = axis
        self._structure: Any = None
        # For each declared metric and each other leaf, these have its total, or the rows of each batch.
        self._declared: list[list[Declared]] = []
        self._parts: list[list[np.ndarray]] = []
        self._shapes: list[tuple[int, ...]] = []

    def add(self, result: PyTree) -> None:
        """Merges the result of the next batch.

        Raises:
          Refused: it differs from the first one in structure or shapes.
        """
        result, declared = declared_metrics.split(result)
        leaves, structure = jax.tree.flatten(result)
        arrays = [_widen(x) if self._is_sum else as_native(x) for x in leaves]
        shapes = [self._fixed_shape(x) for x in arrays]
        if self.count == 0:
            self._structure = structure
            self._shapes = shapes
            self._parts = [[] for _ in arrays]
            self._declared = [[] for _ in declared]
        if (structure, shapes) != (self._structure, self._shapes):
            first = self._structure.unflatten(map(str, self._shapes))
            raise self._mismatch(first, structure.unflatten(map(str, shapes)))

        for parts, x in zip(self._parts, arrays, strict=True):
            if self._is_sum and parts:
                parts[0] = parts[0] + x
            else:
                parts.append(x)
        for parts, metric in zip(self._declared, declared, strict=True):
            parts.append(metric)
            if not isinstance(metric, Rows):
                parts[:] = [self._merge_declared(parts)]
        self.count += 1

    def check_structure(self, result: PyTree, expected: Any) -> None:
        """Rejects a result that has another tree structure than that of the first batch."""
        if jax.tree.structure(result) != expected:
            raise self._mismatch(expected, jax.tree.structure(result))

    def result(self) -> PyTree:
        """The merged results.

        Raises:
          Refused: there are none.
        """
        if self.count == 0:
            raise Refused(
                f"the evaluation {self._name!r} has no batches: batches() must return a new iterable at each "
                "call; write a generator function, or lambda: [batch]"
            )
        if self._is_sum:
            leaves = [parts[0] for parts in self._parts]
        else:
            leaves = [np.concatenate(parts, self._axis) for parts in self._parts]
        declared = [self._merge_declared(parts) for parts in self._declared]
        return declared_metrics.fill(self._structure.unflatten(leaves), declared)

    def _merge_declared(self, parts: list[Declared]) -> Declared:
        if isinstance(parts[0], Rows):
            return Rows(np.concatenate([as_native(x.value) for x in parts], self._axis))
        stacked = jax.tree.map(lambda *arrays: _widen(np.stack(arrays)), *parts)
        return declared_metrics.merge(stacked, numpy=np)

    def _fixed_shape(self, x: np.ndarray) -> tuple[int, ...]:
        """The part of a shape that must be the same in all batches."""
        if self._is_sum:
            return x.shape
        return (*x.shape[: self._axis], *x.shape[self._axis + 1 :])

    def _mismatch(self, first: Any, other: Any) -> Refused:
        fix = '.sum(0) over the examples, or merge="stack"' if self._is_sum else "rows of one shape"
        return Refused(
            f"measure of the evaluation {self._name!r} returned {first} for one batch and {other} for "
            f"another: expected the same shapes; write {fix}"
        )


def as_native(x: Any) -> np.ndarray:
    """An array with a dtype of NumPy itself: bfloat16 and fp8 become float32."""
    array = np.asarray(x)
    is_native = array.dtype.type.__module__ == "numpy"
    return array if is_native else array.astype(np.float32)


def _widen(x: Any) -> np.ndarray:
    """Converts a term of a sum to 64 bits."""
    array = np.asarray(x)
    kind = "f" if jnp.issubdtype(array.dtype, jnp.floating) else array.dtype.kind
    wide = {"f": np.float64, "c": np.complex128, "u": np.uint64}.get(kind, np.int64)
    return array.astype(wide)[()]


def merge_workers(results: PyTree, merge: str) -> PyTree:
    """Adds up the sums of all workers, or concatenates their rows."""
    results, declared = declared_metrics.split(results)
    if merge == "sum":
        merged = jax.tree.map(lambda x: x.sum(0), results)
    else:
        merged = jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), results)
    return declared_metrics.fill(merged, [declared_metrics.merge(x, numpy=np) for x in declared])
