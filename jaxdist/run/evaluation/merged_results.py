"""Merges the results of an evaluation's batches on the host; processes can share the batches."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from jaxdist.errors import Refused
from jaxdist.execution.sharding.state_sharding import model_axes
from jaxdist.processes.global_arrays import gather_processes
from jaxdist.run.evaluation.eval_step import Measure
from jaxdist.tasks.base import Evaluation
from jaxdist.type_aliases import PyTree


def merge_batches(
    parts: Iterable[tuple[PyTree, ...]], *, merge: str, axes: Sequence[int], name: str
) -> tuple[PyTree, ...]:
    """Merges the results of `measure` over all batches, in NumPy.

    Args:
      parts: for each batch a tuple of pytrees of arrays.
      merge: `"sum"` or `"stack"`.
      axes: for each pytree of the tuple, the axis of the examples.
      name: the name of the evaluation, for messages.

    Raises:
      Refused: there are no parts, or two of them differ in structure or shapes.

    Example:
      >>> merge_batches([({"n": np.int32(2)},), ({"n": np.int32(3)},)], merge="sum", axes=[0], name="test")
      ({'n': np.int64(5)},)
      >>> merge_batches([(np.ones(2),), (np.zeros(1),)], merge="stack", axes=[0], name="test")
      (array([1., 1., 0.]),)
    """
    first, results = None, []
    for part in parts:
        leaves, structure = jax.tree.flatten(part)
        of_leaf = [
            axis for axis, tree in zip(axes, part, strict=True) for _ in jax.tree.leaves(tree)
        ]
        wide = [_accumulator(x, merge) for x in leaves]
        shapes = [_fixed_shape(x, merge, axis) for x, axis in zip(wide, of_leaf, strict=True)]
        first = first or (structure, shapes, of_leaf)
        if (structure, shapes) != first[:2]:
            raise Refused(_differs(name, merge, first[:2], (structure, shapes)))
        if merge == "sum" and results:
            results = [[total[0] + x] for total, x in zip(results, wide, strict=True)]
        else:
            results = [
                [*rows, x] for rows, x in zip(results or [[]] * len(wide), wide, strict=True)
            ]
    if first is None:
        raise Refused(
            f"the evaluation {name!r} has no batches: batches() must return a new iterable at each call; "
            "write a generator function, or lambda: [batch]"
        )
    structure, _, of_leaf = first
    whole = [
        rows[0] if merge == "sum" else np.concatenate(rows, axis)
        for rows, axis in zip(results, of_leaf, strict=True)
    ]
    return jax.tree.unflatten(structure, whole)


def _accumulator(x: Any, merge: str) -> np.ndarray:
    """Widens sums to 64 bits.

    Stacked rows keep their dtype, except that bfloat16 and fp8 become float32.
    """
    array = np.asarray(x)
    kind = "f" if jnp.issubdtype(array.dtype, jnp.floating) else array.dtype.kind
    if merge == "stack":
        return array.astype(np.float32) if array.dtype.kind == "V" else array
    wide = {"f": np.float64, "c": np.complex128, "u": np.uint64}.get(kind, np.int64)
    return array.astype(wide)[()]


def _fixed_shape(x: np.ndarray, merge: str, axis: int) -> tuple[int, ...]:
    """The part of a shape that must be the same in all batches."""
    return x.shape if merge == "sum" else (*x.shape[:axis], *x.shape[axis + 1 :])


def _differs(name: str, merge: str, first: Any, now: Any) -> str:
    trees = [jax.tree.unflatten(structure, map(str, shapes)) for structure, shapes in (first, now)]
    then, other = (tree[0] for tree in trees)
    return (
        f"measure of the evaluation {name!r} returned {then} for one batch and {other} for another: expected "
        "the same shapes; write "
        + ('.sum(0) over the examples, or merge="stack"' if merge == "sum" else "rows of one shape")
    )


def sum_workers(x: np.ndarray) -> np.ndarray:
    """Adds up the sums of all workers."""
    return x.sum(0)


def concatenate_workers(x: np.ndarray) -> np.ndarray:
    """Concatenates the rows of all workers."""
    return x.reshape(-1, *x.shape[2:])


def can_be_split(evaluation: Evaluation, mesh: Mesh) -> bool:
    """Whether each process can measure some of the batches.

    If a metric has a direction, the model of every worker is measured on all examples, so that every process
    needs them.
    """
    shared = not evaluation.better and not evaluation.per_worker
    return shared and evaluation.merge == "sum" and jax.process_count() > 1 and not model_axes(mesh)


def measure_split(
    evaluation: Evaluation, on: Measure, readout: PyTree, check: Callable[[int, PyTree], None]
) -> Iterator[PyTree]:
    """Splits the batches over the processes, and returns all results in order, the same in every process.

    Process p of P measures the batches p, P + p, 2 P + p and so on. All measure the first one, whose result
    tells the shapes of the others.

    Args:
      evaluation: an evaluation that merges by sums.
      on: its compiled function.
      readout: the parameters, which every process holds.
      check: `check(batches, result)` rejects processes with different data.
    """
    mine, count, total = jax.process_index(), jax.process_count(), 0
    params = jax.tree.map(lambda x: x.addressable_data(0), readout)
    results: dict[int, PyTree] = {}
    for number, batch in enumerate(evaluation.batches()):
        total += 1
        if not number or number % count == mine:
            # Fetched at once, so that at most one batch is on the device.
            results[number] = jax.device_get(on.alone(params, batch, np.int32(number)))
    if not total:
        return
    check(total, results[0])
    if total == 1:
        yield results[0]
        return
    rounds = -(-total // count)
    rows = [results.get(number, results[0]) for number in range(mine, rounds * count, count)]
    everyone = jax.tree.map(lambda *x: gather_processes(np.stack(x)), *rows)
    for number in range(total):
        place = number % count, number // count
        yield jax.tree.map(lambda x, place=place: x[place], everyone)
