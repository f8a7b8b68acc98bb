"""A training loop that is a `jd.Site` with error feedback, and keeps its own checkpoint."""

from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

TARGETS = np.random.default_rng(0).normal(size=(2, 8)).astype(np.float32)


def train(folder, number, stop_at=None):
    """Trains or resumes one of two sites, and returns its first step and its last weights."""
    sign = jd.compress.error_feedback(jd.compress.sign())
    joint = jd.Joint(f"{folder}/shared", site=number, sites=2, compressor=sign)
    diloco = jd.diloco(optax.identity(), optax.sgd(0.7, momentum=0.6), period=2)

    checkpoint = Path(folder, f"{number}.npz")
    saved = {"weights": np.zeros(8, np.float32), "step": 0}
    if checkpoint.exists():
        with np.load(checkpoint) as arrays:
            saved = dict(arrays)

    workdir = f"{folder}/{number}"
    with jd.Site(joint, diloco, steps=12, workdir=workdir, snapshot_periods=2) as site:
        weights = site.join(jnp.asarray(saved["weights"]), step=saved["step"])
        first_step = site.step
        for _ in site:
            weights = site.sync(weights - 0.1 * (weights - TARGETS[number]))
            if site.step == stop_at:
                np.savez(checkpoint, weights=weights, step=site.step)
                break
    return first_step, weights.tolist()
