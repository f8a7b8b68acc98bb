"""What release 0.3.0 added to the state, one feature for each stored run.

jaxdist train features.py --feature spikes
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

WORKERS = 4


def init(key):
    """Four stacked layers, a head, and the running mean of the inputs."""
    blocks = {"kernel": jax.random.normal(key, (4, 3, 3)) / 2, "bias": jnp.zeros((4, 3))}
    return {"blocks": blocks, "head": jnp.eye(3, 2), "mean": jnp.zeros(3)}


def apply(params, x):
    """A residual network."""

    def layer(x, block):
        return x + jnp.tanh(x @ block["kernel"] + block["bias"]), None

    return jax.lax.scan(layer, x - params["mean"], params["blocks"])[0] @ params["head"]


def task(**options):
    """A regression on data that are sorted by their first input, so that they are not IID."""
    x = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
    x = x[np.argsort(x[:, 0])]
    data = {"x": x, "y": np.stack([x.sum(1), x[:, 0] * x[:, 1]], axis=1)}

    def loss_fn(params, batch, key):
        updated = {"mean": 0.9 * params["mean"] + 0.1 * batch["x"].mean(0)}
        loss = jnp.mean((apply(params, batch["x"]) - batch["y"]) ** 2)
        return loss, updated if "mutable" in options else {}

    stream = jd.data.Stream(data, np.split(np.arange(64), WORKERS), batch_size=4, seed=0)
    return jd.tasks.Task(
        init=init, loss_fn=loss_fn, stream=stream, predict=apply, example=x[:2], **options
    )


def features():
    """The algorithm and the task of each feature."""
    inner, outer = optax.adam(0.02), optax.sgd(0.7, momentum=0.6, nesterov=True)
    diloco = jd.diloco(inner, outer, period=4)
    sign = jd.compress.error_feedback(jd.compress.sign())
    spread = jd.layers("blocks", 2, spread=True)
    clipped = optax.apply_if_finite(optax.chain(optax.clip_by_global_norm(1.0), inner), 3)
    return {
        "spikes": (jd.all_reduce(jd.skip_spikes(inner)), task()),
        "one_bit": (jd.diloco(optax.contrib.muon(0.02), outer, period=4, compressor=sign), task()),
        "spread_fragments": (
            jd.streaming_diloco(inner, outer, period=4, fragments=spread, delay=1, blend=0.5),
            task(),
        ),
        "frozen_by_glob": (diloco, task(frozen=["*/bias"])),
        "ema_of_all": (jd.averaged(diloco, decay=0.8), task(mutable=["mean"], personal=["head"])),
        "sharded_and_clipped": (jd.sharded_all_reduce(clipped), task()),
    }


def experiment(*, feature: str = "spikes") -> jd.Experiment:
    """The experiment of a feature."""
    algorithm, chosen = features()[feature]
    return jd.Experiment(
        algorithm=algorithm, task=chosen, steps=16, workers=WORKERS, steps_per_call=2, writers=()
    )
