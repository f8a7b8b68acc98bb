"""Models whose arrays had other roles in earlier releases; their runs are in changed_roles.tar.xz.

To store a run, put its release on PYTHONPATH, and run `python changed_roles.py NAME`.
"""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn
from flax import nnx

import jaxdist as jd

X = np.random.default_rng(0).normal(size=(8, 3)).astype(np.float32)
OPTIMIZER = optax.adam(0.02)


def python_float():  # 0.2.0
    import equinox as eqx

    class Scaled(eqx.Module):
        kernel: jax.Array
        scale: float

    return Scaled(jnp.ones((3, 3)), 0.5), lambda model, x: x @ model.kernel * model.scale


def module_in_dict():  # 0.2.0
    norm = nnx.BatchNorm(3, use_running_average=True, rngs=nnx.Rngs(0))
    return {"net": norm}, lambda model, x: model["net"](x)


def tie_in_dict():  # 0.2.0
    layer = nnx.Linear(3, 3, rngs=nnx.Rngs(0))
    return {"net": nnx.Sequential(layer, layer)}, lambda model, x: model["net"](x)


def linen():  # b35e487
    norm = nn.BatchNorm(use_running_average=True)
    return norm.init(jax.random.key(0), X), norm.apply


def train(name, folder, steps, log=print):
    make = globals()[name]
    apply = make()[1]
    task = jd.tasks.Task(
        init=lambda key: make()[0],
        loss_fn=lambda model, x, key: (jnp.mean((apply(model, x) - jnp.cos(x)) ** 2), {}),
        stream=jd.data.Stream(X, [np.arange(4), np.arange(4, 8)], batch_size=4, seed=0),
    )
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(OPTIMIZER), task=task, steps=steps, workers=2, writers=()
    )
    return jd.train(experiment, folder, resume="force", log=log)


if __name__ == "__main__":
    train(sys.argv[1], sys.argv[1], 4)
