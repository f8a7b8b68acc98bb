"""The checks of jaxdist doctor --train for the layouts that programs use, each against NumPy in float64.

The model has an embedding, whose gradient is a scatter. XLA for TPUs has miscompiled its accumulation over
microbatches (https://github.com/openxla/xla/issues/49143).
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.algorithms.local_updates.local_sgd import local_sgd
from jaxdist.algorithms.synchronous.all_reduce import all_reduce
from jaxdist.execution.execute import execute
from jaxdist.execution.sharding.device_order import make_mesh
from jaxdist.execution.trainer import Trainer
from jaxdist.processes.global_arrays import whole_array

Arrays = dict[str, Any]

STEPS = 3
RATE = 1.0  # The parameters change by about their size, so their rounding does not count.
WIDTH = 256
OUTPUTS = 8
LENGTH = 8
TOKENS_PER_DEVICE = 24
EXAMPLES_PER_DEVICE = 4


def train_on_own_mesh(*, worker_axis: str | None = None) -> float:
    """The error with global batches and tensor parallelism, on a mesh that is set."""
    count = jax.device_count()
    columns = 2 if count % 2 == 0 and count > 2 else 1
    mesh = make_mesh((count // columns, columns), ("data", "model"))
    specs = {"table": PartitionSpec(None, "model"), "head": PartitionSpec("model")}
    optimizer = optax.sgd(RATE)
    algorithm = local_sgd(optimizer, period=1) if worker_axis else all_reduce(optimizer)
    with jax.set_mesh(mesh):
        trainer = execute(algorithm, _loss, worker_axis=worker_axis)
        return _measure_error(trainer, _place_params(mesh, specs))


def train_with_spread_examples() -> float:
    """The error of workers that each spread their examples over several devices."""
    workers = 2 if jax.device_count() % 4 == 0 else 1
    trainer = execute(all_reduce(optax.sgd(RATE)), _loss, workers=workers, spread_examples=True)
    return _measure_error(trainer, _make_params(), leading=(workers,))


def train_with_microbatches() -> float:
    """The error with `accumulate`, while one axis splits both the examples and the rows of the embedding."""
    mesh = make_mesh((jax.device_count(),), ("data",))
    trainer = execute(all_reduce(optax.sgd(RATE)), _loss, mesh=mesh, accumulate=2)
    specs = {"table": PartitionSpec("data"), "head": PartitionSpec()}
    return _measure_error(trainer, _place_params(mesh, specs))


def _loss(params: Arrays, batch: Arrays) -> jax.Array:
    features = params["table"][batch["tokens"]].mean(1)
    outputs = jnp.dot(features, params["head"], precision="highest")
    return jnp.sum((outputs - batch["targets"]) ** 2, 1).mean() / 2


def _make_params() -> Arrays:
    normal = np.random.default_rng(0).normal
    table = normal(0, WIDTH**-0.5, (TOKENS_PER_DEVICE * jax.device_count(), WIDTH))
    head = normal(0, WIDTH**-0.5, (WIDTH, OUTPUTS))
    return {"table": table.astype(np.float32), "head": head.astype(np.float32)}


def _place_params(mesh: Mesh, specs: dict[str, PartitionSpec]) -> Arrays:
    params = _make_params()
    return {name: jax.device_put(x, NamedSharding(mesh, specs[name])) for name, x in params.items()}


def _make_batch(step: int) -> Arrays:
    """Examples of which many have the same tokens, so that the gradients of a row add up."""
    generator = np.random.default_rng(step + 1)
    examples = EXAMPLES_PER_DEVICE * jax.device_count()
    vocabulary = TOKENS_PER_DEVICE * jax.device_count()
    tokens = generator.integers(vocabulary, size=(examples, LENGTH), dtype=np.int32)
    tokens[:, 0] = 0
    targets = generator.normal(1, 1, (examples, OUTPUTS))
    return {"tokens": tokens, "targets": targets.astype(np.float32)}


def _measure_error(trainer: Trainer, params: Arrays, *, leading: tuple[int, ...] = ()) -> float:
    """The largest error of any parameter, relative to the largest change in its array."""
    state = trainer.init(params)
    for step in range(STEPS):
        batch = jax.tree.map(lambda x: x.reshape(*leading, -1, x.shape[1]), _make_batch(step))
        state, _ = trainer.step(state, batch)

    start = _make_params()
    reached = trainer.readout(state)
    errors = [
        np.abs(whole_array(reached[name]) - expected).max() / np.abs(expected - start[name]).max()
        for name, expected in _train_in_numpy(start).items()
    ]
    return float(np.max(errors))


def _train_in_numpy(start: Arrays) -> Arrays:
    table = start["table"].astype(np.float64)
    head = start["head"].astype(np.float64)
    for step in range(STEPS):
        batch = _make_batch(step)
        features = table[batch["tokens"]].mean(1)
        residuals = (features @ head - batch["targets"]) / len(features)
        row_gradients = residuals @ head.T / LENGTH
        np.add.at(table, batch["tokens"], -RATE * row_gradients[:, None])
        head -= RATE * features.T @ residuals
    return {"table": table, "head": head}
