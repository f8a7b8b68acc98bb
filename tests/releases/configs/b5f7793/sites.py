"""Two jobs that meet in a folder, for the stored runs: a line through the points of both.

jaxdist train sites.py --site 1
"""

import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def loss_fn(params, batch, key):
    return jnp.mean((batch["x"] @ params["w"] - batch["y"]) ** 2), {}


def experiment(*, site: int = 0, folder: str = "sites", steps: int = 24) -> jd.Experiment:
    """The experiment; its keywords are what the command line can set."""
    x = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
    data, split = {"x": x, "y": x.sum(1)}, jd.data.split.iid(64, 4, seed=0)
    inner, outer = optax.sgd(0.02, momentum=0.9), optax.sgd(0.7, momentum=0.9, nesterov=True)
    return jd.Experiment(
        algorithm=jd.diloco(inner, outer, period=4),
        task=jd.tasks.Task(
            init=lambda key: {"w": jnp.zeros(3)},
            loss_fn=loss_fn,
            stream=jd.data.Stream(data, split, batch_size=4, seed=0),
        ),
        steps=steps,
        workers=4,
        joint=jd.Joint(folder, site=site, sites=2, deadline_seconds=200),
        writers=(),
    )
