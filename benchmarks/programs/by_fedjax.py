"""Federated averaging by FedJAX, with its default backend: a compiled step for each client and batch."""

import fedjax
import jax
import jax_models
import numpy as np
from protocol import asked, serve
from workloads import LOCAL_LEARNING_RATE, batches, parameters

work, _ = asked()
x, labels = (
    a.reshape(work.steps, work.workers, -1, *a.shape[2:]).swapaxes(0, 1) for a in batches(work)
)


def loss(params, batch):
    """Of a client's batch."""
    return jax_models.loss(work.model, params, (batch["x"], batch["y"]))


algorithm = fedjax.algorithms.fed_avg.federated_averaging(
    lambda params, batch, key: jax.grad(loss)(params, batch),
    fedjax.optimizers.sgd(LOCAL_LEARNING_RATE),
    fedjax.optimizers.sgd(1.0),
    fedjax.ShuffleRepeatBatchHParams(batch_size=work.batch // work.workers, num_epochs=1),
)
clients = [
    (
        str(number),
        fedjax.ClientDataset({"x": np.concatenate(x[number]), "y": np.concatenate(labels[number])}),
        jax.random.PRNGKey(number),
    )
    for number in range(work.workers)
]
state = algorithm.init(jax.device_put(parameters(work.model)))
first = {"x": np.concatenate(x[:, 0]), "y": np.concatenate(labels[:, 0])}


def turn():
    """A round of all clients."""
    global state
    for _ in range(work.repeats):
        state, _ = algorithm.apply(state, clients)
    jax.block_until_ready(state.params)


serve(turn, lambda: loss(state.params, first))
