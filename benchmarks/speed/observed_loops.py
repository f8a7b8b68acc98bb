"""The same training as a plain loop of `jit` and Orbax and with `jd.train`, for `busy_devices.py`."""

import contextlib
import dataclasses
import json
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sized
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
from flax import nnx
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import jaxdist as jd
from benchmarks.harness.stand_in_device import StandInDevice
from jaxdist.run.loop.tracker import Tracker

WIDTH = 8
BATCH_SIZE = 16
REPORT_EVERY = 10
EXAMPLES = np.random.default_rng(0).normal(size=(256, WIDTH)).astype(np.float32)
OPTIMIZER = optax.adam(1e-3)


class Workload(NamedTuple):
    """A training. With Adam, its state has six arrays for each layer."""

    devices: int
    layers: int
    steps: int
    save_every: int


def make_model(layers: int) -> nnx.Module:
    """An NNX model whose arrays are so small that only their number matters."""
    rngs = nnx.Rngs(0)
    make_layer = partial(nnx.Linear, WIDTH, WIDTH, kernel_init=nnx.initializers.ones, rngs=rngs)
    return nnx.Sequential(*[make_layer() for _ in range(layers)])


def compute_loss(params: Any, x: jax.Array) -> jax.Array:
    """A loss that has a gradient for every array, and costs a CPU little more than the optimizer does."""
    kernels = [leaf for leaf in jax.tree.leaves(params) if leaf.ndim == 2]
    biases = [leaf for leaf in jax.tree.leaves(params) if leaf.ndim == 1]
    return jnp.mean((x @ sum(kernels) + sum(biases)[None]) ** 2)


@dataclasses.dataclass
class Observer:
    """What a loop has done. Each dict has a list for "gather", "report" and "save", with an entry per call.

    Attributes:
      device: takes the steps.
      reads: the result of `record_reads`, if reads are counted.
      seconds: the wall time of each call.
      read_counts: the arrays that it has read.
      devices_used: how many devices got examples that no other device got.
    """

    device: StandInDevice
    reads: Sized = ()
    seconds: dict[str, list[float]] = dataclasses.field(default_factory=partial(defaultdict, list))
    read_counts: dict[str, list[int]] = dataclasses.field(
        default_factory=partial(defaultdict, list)
    )
    devices_used: int = 0

    @contextlib.contextmanager
    def measure(self, name: str) -> Iterator[None]:
        """Notes the time and the reads of a block."""
        read_count = len(self.reads)
        start_time = time.perf_counter()
        yield
        self.seconds[name].append(time.perf_counter() - start_time)
        self.read_counts[name].append(len(self.reads) - read_count)

    def note_dispatch(self, step: int, batch: jax.Array) -> None:
        """Call this after the dispatch of each step."""
        self.device.note_dispatch(step)
        if not self.devices_used:
            self.devices_used = len({str(shard.index) for shard in batch.addressable_shards})


def make_plain_step(device: StandInDevice | None = None) -> Callable[..., Any]:
    """Returns a jitted `step(state, x)`, whose state is the step, the parameters and Adam's state."""

    @partial(jax.jit, donate_argnums=0)
    def step(state: Any, x: jax.Array) -> tuple[Any, jax.Array]:
        count, params, optimizer_state = state
        loss, grads = jax.value_and_grad(compute_loss)(params, x)
        if device is not None:
            loss += device.compute(count)
        updates, optimizer_state = OPTIMIZER.update(grads, optimizer_state, params)
        return (count + 1, optax.apply_updates(params, updates), optimizer_state), loss

    return step


def init_plain_state(params: Any, mesh: Mesh) -> Any:
    """The first state for `make_plain_step`, on all devices of a mesh."""
    state = jnp.int32(0), params, OPTIMIZER.init(params)
    return jax.device_put(jax.tree.map(np.array, state), NamedSharding(mesh, PartitionSpec()))


def train_plain(workload: Workload, observer: Observer) -> None:
    """Data parallelism by `jit`. It passes the model as a list of arrays, and stays one step ahead."""
    mesh = Mesh(np.array(jax.devices()[: workload.devices]), ("rows",))
    by_rows = NamedSharding(mesh, PartitionSpec("rows"))
    state = init_plain_state(jax.tree.leaves(make_model(workload.layers)), mesh)
    train_step = make_plain_step(observer.device)
    rng = np.random.default_rng(0)
    losses = []

    with (
        tempfile.TemporaryDirectory() as folder,
        ocp.CheckpointManager(Path(folder, "checkpoints")) as manager,
        Path(folder, "losses.jsonl").open("w") as log,
    ):
        for step in range(workload.steps):
            batch = jax.device_put(rng.choice(EXAMPLES, BATCH_SIZE), by_rows)
            state, loss = train_step(state, batch)
            observer.note_dispatch(step, batch)

            jax.block_until_ready(losses[-1:])
            if len(losses) == REPORT_EVERY:
                with observer.measure("report"):
                    for value in jax.device_get(losses):
                        print(json.dumps({"loss": float(value)}), file=log)
                losses.clear()
            losses.append(loss)

            if (step + 1) % workload.save_every == 0:
                jax.block_until_ready(state)
                manager.wait_until_finished()
                with observer.measure("save"):
                    manager.save(step + 1, args=ocp.args.StandardSave(state))


def train_jaxdist(workload: Workload, observer: Observer) -> None:
    """`jd.train` with the NNX model itself. Two workers spread their examples over the devices."""
    workers = min(2, workload.devices)

    def loss_fn(model: Any, x: jax.Array, key: jax.Array, step: jax.Array) -> Any:
        return compute_loss(model, x) + observer.device.compute(step), {}

    shards = jd.data.split.iid(len(EXAMPLES), workers, seed=0)
    stream = jd.data.Stream(EXAMPLES, shards, batch_size=BATCH_SIZE // workers, seed=0)
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(OPTIMIZER),
        task=jd.tasks.Task(
            init=lambda key: make_model(workload.layers), loss_fn=loss_fn, stream=stream
        ),
        steps=workload.steps,
        workers=workers,
        execution=jd.Execution(spread_examples=workload.devices > workers),
        steps_per_call=1,
        report_every=REPORT_EVERY,
        save_every=workload.save_every,
        evaluate_every=workload.steps,
        writers=(),
    )
    with tempfile.TemporaryDirectory() as folder, _observe_jaxdist(observer):
        jd.train(experiment, folder, verbose=False)


@contextlib.contextmanager
def _observe_jaxdist(observer: Observer) -> Iterator[None]:
    take_step = jd.Trainer.step
    gather = Tracker.gather
    report = Tracker.report
    save = Tracker.save
    step_count = 0

    def observed_step(trainer: jd.Trainer, state: jd.State, batch: jax.Array) -> Any:
        nonlocal step_count
        result = take_step(trainer, state, batch)
        observer.note_dispatch(step_count, batch)
        step_count += 1
        return result

    def observed_save(tracker: Tracker, state: jd.State, step: int) -> None:
        jax.block_until_ready(state)
        tracker.wait_for_saves()
        with observer.measure("save"):
            save(tracker, state, step)

    with (
        mock.patch.object(jd.Trainer, "step", observed_step),
        mock.patch.object(Tracker, "gather", observer.measure("gather")(gather)),
        mock.patch.object(Tracker, "report", observer.measure("report")(report)),
        mock.patch.object(Tracker, "save", observed_save),
    ):
        yield
