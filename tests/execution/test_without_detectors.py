"""The detectors only warn or reject: a step compiles to the same program without their package."""

import subprocess
import sys

import pytest

PROGRAM = """
import hashlib, sys, types
from unittest import mock

if sys.argv[1] == "without":
    sys.modules["jaxdist.execution.detectors"] = stub = types.ModuleType("detectors")
    stub.Finding = object
    stub.TracedStep = mock.Mock
    stub.watch_loss = lambda loss_fn, layout, notes: loss_fn
    stub.find_mistakes = lambda step: []

import jax.numpy as jnp, numpy as np, optax
from flax import nnx
import jaxdist as jd

def loss_fn(model, x):
    y = model(x)
    return jnp.square(y).mean(), {"spread": y.std()}

rngs = nnx.Rngs(0)
model = nnx.Sequential(nnx.Linear(3, 3, rngs=rngs), nnx.BatchNorm(3, rngs=rngs), nnx.Dropout(0.1, rngs=rngs))
trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss_fn, workers=2, accumulate=2, compute_dtype="float16")
batch = np.random.default_rng(0).normal(size=(2, 16, 3)).astype(np.float32)
state, metrics = trainer.step(trainer.init(model), batch)
print(hashlib.sha256(trainer.lower(model, batch).as_text().encode()).hexdigest(), metrics["loss"])
"""


@pytest.mark.slow
@pytest.mark.essential
def test_the_step_is_the_same_without_the_detectors():
    whole, stripped = (
        subprocess.run(
            [sys.executable, "-c", PROGRAM, x], capture_output=True, text=True, check=True
        )
        for x in ("with", "without")
    )
    assert whole.stdout == stripped.stdout
    assert "runs the model once more" in whole.stderr
    assert "runs the model once more" not in stripped.stderr
