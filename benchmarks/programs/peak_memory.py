"""Prints the peak memory of a short DiLoCo run, in multiples of the parameters: peak_memory.py WAY LAYERS."""

import resource
import sys
import tempfile

import jax
import jax.numpy as jnp
import numpy as np
import optax
import psutil

import jaxdist as jd
from jaxdist.run.entry import train

WIDTH, STEPS = 2048, 6
way, layers = sys.argv[1], int(sys.argv[2])


def init(key):
    """The weights of an MLP."""
    return [
        jax.random.normal(k, (WIDTH, WIDTH)) / WIDTH**0.5 for k in jax.random.split(key, layers)
    ]


def loss(weights, x, key):
    """The mean square of its outputs."""
    for w in weights:
        x = jnp.tanh(x @ w)
    return jnp.mean(x**2), {}


del train  # imported only so that its memory does not count
algorithm = jd.diloco(optax.adamw(1e-3), optax.sgd(0.7, momentum=0.9, nesterov=True), period=2)
stream = jd.data.Stream(np.ones((2, WIDTH), np.float32), [np.arange(2)], batch_size=2, seed=0)
jnp.ones(1).block_until_ready()
before = psutil.Process().memory_info().rss
if way == "step":
    trainer = jd.execute(algorithm, loss, workers=1)
    state = trainer.init(lambda: init(jax.random.key(0)))
    for step in range(STEPS):
        state, _ = trainer.step(state, stream.batch(step))
    jax.block_until_ready(state)
else:
    with tempfile.TemporaryDirectory() as folder:
        experiment = jd.Experiment(
            algorithm=algorithm,
            task=jd.tasks.Task(init=init, loss_fn=loss, stream=stream),
            steps=STEPS,
            workers=1,
            save_every=4,
            joint=jd.Joint(f"{folder}/sites", site=0, sites=1) if way == "joint" else None,
        )
        jd.train(experiment, f"{folder}/run", log=lambda line: None)
peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (
    1 if sys.platform == "darwin" else 1024
)
print((peak - before) / (4 * WIDTH * WIDTH * layers))
