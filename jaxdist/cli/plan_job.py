"""Derives the resource needs of a config for `jaxdist plan` from the shapes of its state and batches."""

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import jax
import numpy as np
from jax.sharding import AbstractMesh

from jaxdist.cli.plan_site_sizes import trace_sizes
from jaxdist.data import Stream
from jaxdist.execution import frozen
from jaxdist.execution.sharding import shared_shards, state_sharding
from jaxdist.execution.trainer import Trainer
from jaxdist.plan.costs import lay_out
from jaxdist.plan.job import Contents, Job, SiteMemory, job
from jaxdist.run import batch_loading
from jaxdist.run.experiment import Experiment, model_shapes, trainer_of
from jaxdist.run.export.export_memory import predict_export_bytes
from jaxdist.run.metrics.throughput import examples_in
from jaxdist.run.predict_scaling import Scaling
from jaxdist.worker import AXIS
from jaxdist.worker.shapes import size_bytes

MOST_DEVICES = 512  # The most devices of one worker. Simulating them takes 0.1 s.


class RunShapes(NamedTuple):
    """The shapes of a run.

    Attributes:
      trainer: a trainer on as many simulated devices as one worker has. All workers share them.
      params: the parameters of one model.
      batch: the batch of all workers.
    """

    trainer: Trainer
    params: Any
    batch: Any


def simulate_devices() -> None:
    """Simulates the devices of the largest worker, unless JAX has created its devices already."""
    with contextlib.suppress(RuntimeError):
        jax.config.update("jax_num_cpu_devices", MOST_DEVICES)


def devices_per_worker(experiment: Experiment) -> int:
    """Number of devices of each worker."""
    return math.prod(size for _, size in experiment.execution.model_axes)


def jobs(
    experiment: Callable[..., Experiment],
    scaling: Scaling,
    *,
    chips: int,
    store_bandwidth: float,
) -> Sequence[Job]:
    """What the config needs with each number of workers for which it has a prediction.

    Args:
      experiment: `experiment(workers=...)` returns an Experiment with this number of workers.
      scaling: the predictions.
      chips: number of chips of a worker.
      store_bandwidth: see `jaxdist.plan.job.job`.
    """
    needs = []
    for workers, seconds in step_seconds(scaling):
        scaled = experiment(workers=workers)
        contents = contents_of(scaled, run_shapes(scaled), gradient_bytes=scaling.gradient_bytes)
        needs.append(
            job(
                contents,
                lay_out(scaling.target, workers, chips=chips),
                step_seconds=seconds,
                store_bandwidth=store_bandwidth,
            )
        )
    return needs


def step_seconds(scaling: Scaling) -> list[tuple[int, float]]:
    """The numbers of workers for which a config has a prediction, each with the seconds of a step."""
    return [
        (workers, prediction.step_seconds)
        for method, workers, prediction in scaling.rows
        if method == "this config"
    ]


def run_shapes(experiment: Experiment) -> RunShapes:
    """The shapes of a run; nothing is compiled.

    Raises:
      Refused: a worker has more devices than are simulated.
    """
    simulated = jax.devices("cpu")[: devices_per_worker(experiment)]
    axes = experiment.execution.model_axes
    mesh = state_sharding.default_mesh(experiment.workers, simulated, model_axes=axes)
    trainer = trainer_of(experiment, mesh=mesh)
    params = model_shapes(experiment)
    return RunShapes(trainer, params, _batch(experiment))


def _batch(experiment: Experiment) -> Any:
    """The shapes of a batch; where the stream can do so, only the rows of one worker are loaded."""
    stream, workers = experiment.task.stream, experiment.workers
    only = {"workers": [0]} if batch_loading.accepts_keyword(stream, "workers") else {}
    return jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((workers, *np.shape(x)[1:]), x.dtype),
        stream.batch(0, **only),
    )


def contents_of(experiment: Experiment, shapes: RunShapes, *, gradient_bytes: float) -> Contents:
    """Collects the sizes of what a config keeps on devices and hosts.

    Args:
      shapes: the shapes of the run.
      gradient_bytes: see `Contents`.
    """
    stream, state = experiment.task.stream, shapes.trainer.abstract_state(shapes.params)
    frozen_bytes = size_bytes(frozen.split_frozen(shapes.params)[1])
    if gradient_bytes and (parts := experiment.execution.accumulate) > 1:
        # A microbatch has a share of the activations, and its gradient is added to a sum.
        trained = size_bytes(shapes.params) - frozen_bytes
        gradient_bytes = (gradient_bytes - trained) / parts + 2 * trained
    how = experiment.execution
    shares = experiment.workers * how.accumulate * dict(how.model_axes).get("fsdp", 1)
    sizes = {**shapes.trainer.mesh.shape, AXIS: experiment.workers}
    mesh = AbstractMesh(tuple(sizes.values()), tuple(sizes))
    joint = experiment.joint
    site = SiteMemory() if joint is None else trace_sizes(joint, shapes.trainer, state).memory
    return Contents(
        state=state,
        params=shapes.params,
        batch_bytes=size_bytes(shapes.batch) / experiment.workers,
        reads=_reads(stream),
        examples_bytes=size_bytes(stream.examples) if isinstance(stream, Stream) else 0,
        resident=bool(experiment.resident),
        gradient_bytes=gradient_bytes,
        export_bytes=predict_export_bytes(shapes.trainer, state, experiment.task.metadata),
        frozen_bytes=frozen_bytes,
        can_split_batch=examples_in(shapes.trainer, shapes.batch) > shares,
        shard_axes=shared_shards.list_axes(shapes.trainer.spec, mesh, state),
        site=site,
    )


def _reads(stream: Any) -> Literal["all", "workers", "devices"]:
    """See `Contents.reads`."""
    if not batch_loading.accepts_keyword(stream, "workers") or getattr(stream, "reads_all", False):
        return "all"
    return "devices" if batch_loading.accepts_keyword(stream, "examples") else "workers"
