"""What release 0.5.0 added to runs and shared folders, one feature for each stored run.

jaxdist train features.py --feature tuple_keys
"""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

import jaxdist as jd

WORKERS = 4
X = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)


def init(key):
    """The two matrices of an autoencoder, with tuples as keys."""
    encoder, decoder = jax.random.normal(key, (2, 4, 4)) / 2
    return {("layer", "encoder"): encoder, ("layer", "decoder"): decoder}


def apply(params, x):
    """Reconstructs the inputs."""
    return jnp.tanh(x @ params["layer", "encoder"]) @ params["layer", "decoder"]


def loss_fn(params, batch, key):
    return jnp.mean((apply(params, batch["x"]) - batch["x"]) ** 2), {}


def make_signed_joint(folder, site):
    """One of two sites that sign their files. Their keys are the same at every call."""
    keys = [Ed25519PrivateKey.from_private_bytes(bytes([number]) * 32) for number in range(2)]
    key_file = Path(f"signing_{site}.key")
    key_file.write_bytes(
        keys[site].private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
    )
    public = [x.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH) for x in keys]
    members_file = Path(f"members_{site}.txt")
    members_file.write_text("".join(f"{i} {x.decode()}\n" for i, x in enumerate(public)))
    return jd.Joint(
        folder,
        site=site,
        sites=2,
        deadline_seconds=200,
        signing_key_file=key_file,
        members_file=members_file,
    )


def experiment(*, feature: str = "tuple_keys", site: int = 0, folder: str = "") -> jd.Experiment:
    """The experiment of a feature."""
    stream = jd.data.Stream({"x": X}, np.split(np.arange(64), WORKERS), batch_size=4, seed=0)
    task = jd.tasks.Task(init=init, loss_fn=loss_fn, stream=stream, predict=apply, example=X[:2])
    fields = {"algorithm": jd.diloco(optax.adam(0.02), optax.sgd(0.7, momentum=0.6), period=4)}
    match feature:
        case "tuple_keys":
            pass
        case "injected_rate":
            fields["algorithm"] = jd.all_reduce(optax.inject_hyperparams(optax.adam)(0.02))
        case "signed":
            fields["joint"] = make_signed_joint(folder, site)
        case _:
            raise ValueError(f"there is no feature {feature!r}")
    return jd.Experiment(
        **fields, task=task, steps=16, steps_per_call=2, workers=WORKERS, save_every=4, writers=()
    )
