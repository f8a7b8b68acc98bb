"""A linear regression with DP-SGD, and its float64 reference."""

import jax
import numpy as np
import optax

import jaxdist as jd

RANDOM = np.random.default_rng(0)
X = (RANDOM.normal(size=(96, 4)) * RANDOM.uniform(0.1, 2, (96, 1))).astype(np.float32)
EXAMPLES = {"x": X, "y": (X @ RANDOM.normal(size=(4, 2))).astype(np.float32)}
NORM = 1.5
START = {
    "w": np.full((4, 2), 0.1, np.float32),
    "b": np.zeros(2, np.float32),
    "scale": np.float32(2),
}


def loss_fn(params, batch, key):
    errors = params["scale"] * batch["x"] @ params["w"] + params["b"][None] - batch["y"]
    return (errors**2).sum(-1).mean() / 2, {}


def clipped_sum(params, x, y):
    """The sum of the clipped gradients of some examples."""
    x = 2 * x.astype(np.float64)
    errors = x @ params["w"] + params["b"] - y
    norms = np.linalg.norm(errors, axis=1) * np.sqrt((x**2).sum(1) + 1)
    errors = errors * np.minimum(1, NORM / norms)[:, None]
    return {"w": x.T @ errors, "b": errors.sum(0)}


def stream(sizes=(32, 64), batch_size=8, examples=EXAMPLES):
    shards = np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])
    return jd.data.Stream(examples, shards, batch_size=batch_size, seed=0)


TASK = jd.tasks.Task(
    init=lambda key: jax.tree.map(jax.numpy.asarray, START),
    loss_fn=loss_fn,
    stream=stream(),
    frozen="scale",
)


def privacy(**options):
    return jd.DPSGD(
        **{"epsilon": 2.0, "delta": 1e-5, "clip_norm": NORM, "ledger": "none", **options}
    )


def experiment(task=TASK, **options):
    usual = {
        "algorithm": jd.all_reduce(optax.sgd(0.1)),
        "steps": 8,
        "privacy": privacy(),
        "writers": (),
    }
    return jd.Experiment(task=task, workers=task.stream.workers, **usual | options)
