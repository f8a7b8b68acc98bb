"""What release 0.6.0 added to runs, one feature for each stored run.

jaxdist train features.py --feature float16
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

WORKERS = 2
X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
VALID = np.random.default_rng(1).normal(size=(8, 4)).astype(np.float32)


def init(key):
    return {"weights": jax.random.normal(key, (4, 4)) / 2}


def apply(params, x):
    """Reconstructs the inputs."""
    return x @ params["weights"]


def compute_errors(params, batch):
    """The squared error of each example."""
    difference = apply(params, batch["x"]) - batch["x"]
    return jnp.mean(difference.astype(jnp.float32) ** 2, axis=-1)


def loss_fn(params, batch):
    return compute_errors(params, batch).mean()


def loss_with_metrics(params, batch):
    errors = compute_errors(params, batch)
    is_positive = batch["x"][:, 0] > 0
    return errors.mean(), {
        "positives": jd.metrics.Sum(is_positive.sum()),
        "largest": jd.metrics.Max(errors.max()),
    }


def measure_distance(params, batch):
    """Is smallest early in the training, so that a stopped run has used a part of its patience."""
    error = compute_errors(params, batch).mean()
    return {"distance": jnp.abs(error - 1.5) + 0 * batch["x"][:, 0]}


def experiment(*, feature: str = "float16") -> jd.Experiment:
    """The experiment of a feature."""
    stream = jd.data.Stream({"x": X}, np.split(np.arange(64), WORKERS), batch_size=4, seed=0)
    task = {"init": init, "loss_fn": loss_fn, "stream": stream, "predict": apply, "example": X[:2]}
    fields = {"algorithm": jd.all_reduce(optax.adam(0.02))}
    match feature:
        case "float16":
            fields["execution"] = jd.Execution(compute_dtype=jnp.float16)
        case "spread_examples":
            fields["algorithm"] = jd.diloco(optax.adam(0.02), optax.sgd(0.7), period=4)
            fields["execution"] = jd.Execution(spread_examples=True)
        case "declared_metrics":
            task["loss_fn"] = loss_with_metrics
            fields["execution"] = jd.Execution(accumulate=2)
        case "best_with_plateau":
            valid = jd.tasks.evaluation.mean(measure_distance, {"x": VALID}, better="lower")
            task["evaluations"] = {"valid": valid}
            fields["algorithm"] = jd.all_reduce(optax.inject_hyperparams(optax.adam)(0.02))
            fields["evaluate_every"] = 2
            fields["keep"] = jd.checkpoint.Keep(best="valid/distance")
            fields["plateau"] = jd.Plateau(patience=3, factor=0.5)
        case _:
            raise ValueError(f"there is no feature {feature!r}")
    return jd.Experiment(
        **fields,
        task=jd.tasks.Task(**task),
        steps=16,
        steps_per_call=2,
        workers=WORKERS,
        save_every=4,
        writers=(),
    )
