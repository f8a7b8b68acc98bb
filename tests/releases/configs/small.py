"""A small config for the stored runs: a line through points, one method of each family.

jaxdist train small.py --method-name local
"""

from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

Method = Literal["synchronous", "sharded", "local", "gossip", "asynchronous", "federated"]


def errors(params, batch):
    guess = jnp.tanh(batch["x"] @ params["hidden"]) @ params["out"] + params["bias"]
    return {"error": (guess - batch["y"]) ** 2}


def method(name: Method, rate: float, workers: int) -> jd.Algorithm:
    ring, inner = jd.topology.ring(workers), optax.sgd(rate, momentum=0.9)
    return {
        "synchronous": lambda: jd.all_reduce(optax.adam(rate)),
        "sharded": lambda: jd.sharded_all_reduce(optax.adam(rate)),
        "local": lambda: jd.diloco(inner, optax.sgd(0.7, momentum=0.9, nesterov=True), period=4),
        "gossip": lambda: jd.gossip(inner, ring, compressor=jd.compress.int8()),
        "asynchronous": lambda: jd.downpour(
            inner, clock=jd.clock.speeds([1.0] * (workers - 1) + [0.5])
        ),
        "federated": lambda: jd.federated(
            inner, local_steps=4, clients=2 * workers, correction=jd.scaffold()
        ),
    }[name]()


def experiment(
    *,
    method_name: Method = "synchronous",
    workers: int = 4,
    learning_rate: float = 0.02,
    steps: int = 12,
    seed: int = 0,
) -> jd.Experiment:
    """The experiment; its keywords are what the command line can set."""
    x = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
    data = {"x": x, "y": x.sum(1)}
    return jd.Experiment(
        algorithm=method(method_name, learning_rate, workers),
        task=jd.tasks.Task(
            init=lambda key: {
                "hidden": jax.random.normal(key, (3, 8)) / 2,
                "out": jnp.zeros(8),
                "bias": jnp.zeros(()),
            },
            loss_fn=lambda params, batch, key: (errors(params, batch)["error"].mean(), {}),
            stream=jd.data.Stream(
                data, jd.data.split.iid(64, workers, seed=0), batch_size=4, seed=seed
            ),
            evaluations={"all": jd.tasks.evaluation.mean(errors, data, better="lower")},
            predict=lambda params, x: (
                jnp.tanh(x @ params["hidden"]) @ params["out"] + params["bias"]
            ),
            example=x[:2],
        ),
        steps=steps,
        workers=workers,
        seed=seed,
        save_every=4,
        evaluate_every=4,
        writers=(),
    )
