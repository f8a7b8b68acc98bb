"""Averages the workers' metrics into a record for each step, and checks them for NaN and infinity."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.errors import NotFinite
from jaxdist.execution.loss import declared_metrics
from jaxdist.execution.loss_scaling import OVERFLOW_FIXES
from jaxdist.execution.private_gradient import SAMPLE_SIZE
from jaxdist.execution.trainer import Trainer
from jaxdist.run.memory import is_large
from jaxdist.run.metrics.packed_metrics import (
    PackedMetrics,
    count_columns,
    count_steps,
    is_split,
    unpack,
)
from jaxdist.storage.metric_records import ALWAYS, DISTANCE, MEASURED, SENT
from jaxdist.type_aliases import PyTree
from jaxdist.utils.per_array import summarize_each

# These describe the update of a worker, and are no means over its examples.
OF_UPDATE = ("gradient_norm", "parameter_norm", "update_norm", "learning_rate", "skipped_steps")
FIXES = (
    "check the data of this step, use a smaller learning rate, or skip such steps: "
    "optax.apply_if_finite(optimizer, 5)"
)
# The names that the run itself writes into its records.
RESERVED_NAMES = frozenset((*ALWAYS, SENT, *MEASURED, DISTANCE)) - {"loss"}


def step_records(
    packed: PackedMetrics,
    trainer: Trainer,
    params: PyTree,
    *,
    taken: Collection[str] = RESERVED_NAMES,
    look_up_schedules: Callable[
        [int, Mapping[str, Sequence[int]]], dict[str, float]
    ] = lambda step, counts: {},
) -> Iterator[tuple[int, dict[str, float]]]:
    """Reads packed metrics, and yields a record for each step.

    The records are equal on all processes. Means over the active workers are computed on the host, so that
    they do not depend on how workers are distributed over devices.

    Args:
      packed: a result of `packed_metrics.pack`.
      params: parameters, for the names of the leaves.
      taken: reserved names, see `name_in_record`.
      look_up_schedules: returns further values for a step, given the counts of the active workers' schedules.

    Yields:
      `(step, record)`, in order.

    Raises:
      NotFinite: a loss or gradient is not finite; the message names the first such step, worker and leaf.
    """
    example = next(iter(packed.calls.values()))
    steps_per_call = count_steps(example)
    array = np.asarray(packed.array)[: len(packed.calls) * steps_per_call]
    is_finite = np.all(array[..., -1] > 0, axis=1)
    is_active = array[..., -2] > 0

    unaveraged = example.counts, example.declared
    schedule_counts, declared = unpack(array, unaveraged)
    array = array[..., count_columns(jax.tree.leaves(unaveraged)) :]
    shared_columns = count_columns(example.shared.values())
    shared = _name_columns(array[:, 0, :shared_columns], example.shared, array.dtype)
    is_private = trainer.spec.loss.is_private
    average = _weigh_samples if is_private else _means
    means = average(array[..., shared_columns:], example.values)
    for name, metric in declared.items():
        means[name] = declared_metrics.merge(metric, 1, where=is_active, numpy=np).value.tolist()
    taken = {*taken, *shared}
    means = {name_in_record(name, taken): values for name, values in means.items()}

    for number, (first_step, call) in enumerate(packed.calls.items()):
        for offset in range(steps_per_call):
            row = number * steps_per_call + offset
            if not is_finite[row]:
                finite = fetch_global(call.finite, trainer)
                finite = finite.reshape(steps_per_call, *finite.shape[-2:])
                check_finite(
                    first_step + offset, finite[offset], params, fixes=_suggest_fixes(trainer)
                )

            record = {name: values[row] for name, values in means.items()}
            if is_private and not record[SAMPLE_SIZE]:
                record = {
                    name: x for name, x in record.items() if name in (*OF_UPDATE, SAMPLE_SIZE)
                }
            record |= {name: values[row] for name, values in shared.items()}
            counts = {
                name: x[row, is_active[row]].astype(int).tolist()
                for name, x in schedule_counts.items()
            }
            yield first_step + offset, record | look_up_schedules(first_step + offset, counts)


def _suggest_fixes(trainer: Trainer) -> str:
    if trainer.spec.initial_scale is None:
        return FIXES
    return f"no loss scale has helped: check the data and the learning rate; {OVERFLOW_FIXES}"


def _means(packed: np.ndarray, values: Mapping[str, Any]) -> dict[str, list[float]]:
    """Averages each metric over the active workers, and returns its value at each step by name.

    Args:
      packed: `PackedMetrics.array` on the host, without the columns of `shared`.
      values: the scalar metrics of a call, for their names and dtypes.
    """
    active = packed[..., -2] > 0
    totals = np.where(active[..., None], packed[..., :-2], 0).sum(1, dtype=np.float64)
    return _name_columns(totals / np.maximum(active.sum(1), 1)[:, None], values, packed.dtype)


def _name_columns(
    table: np.ndarray, values: Mapping[str, Any], dtype: np.dtype
) -> dict[str, list[float]]:
    """Names the columns of `[steps, columns]`, and rounds all but those of integers."""
    metrics: dict[str, np.ndarray] = {}
    for name, column in unpack(table, dict(values)).items():
        if np.iscomplexobj(column):
            metrics[f"{name}.real"] = column.real.astype(dtype)
            metrics[f"{name}.imag"] = column.imag.astype(dtype)
        else:
            metrics[name] = column if is_split(values[name]) else column.astype(dtype)
    return {name: column.tolist() for name, column in metrics.items()}


def _weigh_samples(packed: np.ndarray, values: Mapping[str, Any]) -> dict[str, list[float]]:
    """`_means` for DP-SGD, where each worker counts by the size of its sample."""
    sizes = packed[..., count_columns(x for name, x in values.items() if name < SAMPLE_SIZE)]
    totals = sizes.sum(1, keepdims=True)
    active_workers = packed[..., -2].sum(1, keepdims=True)

    weighted = packed.copy()
    weighted[..., :-2] *= (sizes * active_workers / np.maximum(totals, 1))[..., None]
    unweighted = {name: x for name, x in _means(packed, values).items() if name in OF_UPDATE}
    return _means(weighted, values) | unweighted | {SAMPLE_SIZE: totals[:, 0].tolist()}


def name_in_record(name: str, taken: Collection[str]) -> str:
    """The name of an aux metric in a record: its own name, or `aux.NAME` if that is reserved.

    Args:
      name: the name in aux.
      taken: the reserved names; one that ends in "/" reserves all names with this prefix.

    >>> [name_in_record(name, {"step", "test/"}) for name in ("accuracy", "step", "test", "test/accuracy")]
    ['accuracy', 'aux.step', 'test', 'aux.test/accuracy']
    """
    evaluation = name[: name.find("/") + 1]
    return f"aux.{name}" if name in taken or evaluation in taken else name


def fetch_global(x: jax.Array, trainer: Trainer) -> np.ndarray:
    """Fetches an array that is sharded over the devices of all processes, in every process."""
    # A single process, or a replicated array, needs no communication.
    if jax.process_count() > 1 and not x.is_fully_replicated:
        x = _replicated(x, trainer.mesh)
    return np.asarray(x)


@partial(jax.jit, static_argnums=1)
def _replicated(x: jax.Array, mesh: Mesh) -> jax.Array:
    return jax.lax.with_sharding_constraint(x, NamedSharding(mesh, PartitionSpec()))


@jax.jit
def finite_points(points: PyTree) -> jax.Array:
    """Whether each worker's parameters are finite: leaves `[workers, ...]` -> `[workers, leaves]`."""
    return summarize_each(jax.vmap(lambda x: jnp.isfinite(x).all()), jax.tree.leaves(points)).T


def finite_check(trainer: Trainer, state: PyTree) -> Callable[[PyTree], jax.Array]:
    """Returns a function that tells whether each worker's parameters are finite, for states like this one."""

    def check(state: PyTree) -> jax.Array:
        return finite_points(trainer.programs.gradient_at(state))

    # A large model has no room for a copy of its parameters.
    return jax.jit(check) if is_large(trainer, state) else check


def check_finite(
    step: int, finite: np.ndarray, params: PyTree, *, of: str = "gradient", fixes: str = FIXES
) -> None:
    """Raises an error if a value is NaN or infinite.

    Args:
      step: the step of the values.
      finite: `metrics["finite"]`, bool `[workers, 1 + leaves]`, or without the column of the loss.
      params: parameters, for the names of the leaves.
      of: what the leaves are, for the message.
      fixes: what the message suggests.

    Raises:
      NotFinite: names the step, the worker and the leaf.
    """
    bad = np.argwhere(~finite)
    if not len(bad):
        return

    leaves, _ = jax.tree_util.tree_flatten_with_path(params)
    names = [f"{of}{jax.tree_util.keystr(path)}" for path, _ in leaves]
    names = ["loss", *names][-finite.shape[1] :]
    worker, leaf = bad[0]
    raise NotFinite(
        f"step {step}: worker {worker} has a value that is not finite in its {names[leaf]} ({len(bad)} "
        f"such leaves in all workers); any checkpoints are kept; {fixes}",
        step=step,
        worker=int(worker),
    )
