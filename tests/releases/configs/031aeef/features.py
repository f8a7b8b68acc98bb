"""What release 0.4.0 added to the state, one feature for each stored run.

jaxdist train features.py --feature progress
"""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

WORKERS = 4
STEPS = 16
INNER = optax.adam(0.02)
OUTER = optax.sgd(0.7, momentum=0.6, nesterov=True)

# The examples are sorted by their first input, so that the data of the workers are not IID.
X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
X = X[np.argsort(X[:, 0])]


def init(key):
    """The two matrices of an autoencoder."""
    encoder, decoder = jax.random.normal(key, (2, 4, 4)) / 2
    return {"encoder": encoder, "decoder": decoder}


def apply(params, x):
    """Reconstructs the inputs."""
    return jnp.tanh(x @ params["encoder"]) @ params["decoder"]


def loss_fn(params, batch, key):
    return jnp.mean((apply(params, batch["x"]) - batch["x"]) ** 2), {}


def follow_encoder(params):
    """Makes the decoder a moving average of the encoder."""
    return {**params, "decoder": 0.9 * params["decoder"] + 0.1 * params["encoder"].T}


def make_task(**options):
    """Reconstructs `X`, of which each worker has a quarter."""
    stream = jd.data.Stream({"x": X}, np.split(np.arange(64), WORKERS), batch_size=4, seed=0)
    return jd.tasks.Task(
        init=init, loss_fn=loss_fn, stream=stream, predict=apply, example=X[:2], **options
    )


def make_joint(folder, site, **options):
    """One of two sites with different weights."""
    return jd.Joint(folder, site=site, sites=2, weight=1.0 + site, deadline_seconds=200, **options)


def experiment(*, feature: str = "progress", site: int = 0, folder: str = "") -> jd.Experiment:
    """The experiment of a feature."""
    fields = dict(algorithm=jd.diloco(INNER, OUTER, period=4), task=make_task(), steps_per_call=2)
    streaming = jd.streaming_diloco(INNER, OUTER, period=4, fragments=2, delay=3, merge="progress")
    match feature:
        case "progress":
            fields["algorithm"] = streaming
        case "after_update":
            fields["task"] = make_task(mutable="decoder", after_update=follow_encoder)
        case "private":
            fields["algorithm"] = jd.all_reduce(INNER)
            fields["privacy"] = jd.DPSGD(epsilon=1, delta=1e-3, clip_norm=1, ledger="data.ledger")
        case "in_flight":
            sign = jd.compress.error_feedback(jd.compress.sign())
            fields["algorithm"] = streaming
            fields["steps_per_call"] = 1
            fields["joint"] = make_joint(folder, site, compressor=sign)
        case "sealed_slices":
            key_file = Path(f"site_{site}.key")
            key_file.write_text("jaxdist-key-" + "0" * 64)
            fields["joint"] = make_joint(folder, site, route="exchange", key_file=key_file)
        case _:
            raise ValueError(f"there is no feature {feature!r}")
    return jd.Experiment(**fields, steps=STEPS, workers=WORKERS, save_every=4, writers=())
