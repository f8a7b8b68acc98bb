"""States that release 0.7.0 has stored, one feature for each run.

jaxdist train features.py --feature bfloat16_weights
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)


def apply(params, x):
    """Reconstructs the inputs."""
    return x @ params["weights"].astype(jnp.float32)


def loss_fn(params, batch):
    return jnp.mean((apply(params, batch["x"]) - batch["x"]) ** 2)


def experiment(
    *, feature: str = "bfloat16_weights", site: int = 0, folder: str | None = None
) -> jd.Experiment:
    """The experiment of a feature. With a folder, it is one of two sites."""
    match feature:
        case "bfloat16_weights":
            dtype = jnp.bfloat16
            workers = (
                1  # The mean over several would be rounded differently on each number of devices.
            )
            algorithm = jd.all_reduce(optax.adam(0.02))
        case "zero_outer_momentum":
            dtype = jnp.float32
            workers = 2
            outer = optax.sgd(0.7, momentum=0.0, nesterov=True)
            algorithm = jd.diloco(optax.adam(0.02), outer, period=4)
        case _:
            raise ValueError(f"there is no feature {feature!r}")

    def init(key):
        return {"weights": (jax.random.normal(key, (4, 4)) / 2).astype(dtype)}

    stream = jd.data.Stream({"x": X}, np.split(np.arange(64), workers), batch_size=4, seed=0)
    return jd.Experiment(
        algorithm=algorithm,
        task=jd.tasks.Task(init=init, loss_fn=loss_fn, stream=stream, predict=apply, example=X[:2]),
        steps=16,
        steps_per_call=2,
        workers=workers,
        save_every=4,
        joint=jd.Joint(folder, site=site, sites=2) if folder else None,
        writers=(),
    )
