"""pyright accepts the examples, the tutorial and the walkthroughs, and knows the type of a user's model."""

import os
import subprocess
import sys

import pytest
from support import pages
from support.source_tree import ROOT

TYPED = """
from functools import partial
from typing import Any, assert_type

import jax
import optax
from flax import nnx

import jaxdist as jd


def make(key: jax.Array | int = 0) -> nnx.Sequential:
    return nnx.Sequential(nnx.Linear(2, 2, rngs=nnx.Rngs(key)))


def loss_fn(model: nnx.Sequential, batch: jax.Array, key: jax.Array, step: jax.Array) -> jax.Array:
    return model(batch).mean()


algorithm = jd.all_reduce(optax.sgd(0.1))
trainer = jd.execute(algorithm, loss_fn, workers=1)
state = trainer.init(make())
for batch in range(3):
    state, metrics = trainer.step(state, batch)
assert_type(trainer.readout(state), nnx.Sequential)
assert_type(trainer.readout(trainer.init(lambda: make())), nnx.Sequential)
assert_type(trainer.readout(trainer.init(partial(make, 1))), nnx.Sequential)
assert_type(trainer.readout(trainer.init(0.0)), Any)

task = jd.tasks.Task(init=make, loss_fn=loss_fn, stream=jd.tasks.digits(1).stream)
writers = [jd.writers.tensorboard()]
experiment = jd.Experiment(algorithm=algorithm, task=task, steps=1, workers=1, writers=writers)
assert_type(jd.train(experiment).model, nnx.Sequential)
assert_type(jd.load_model("run", like=make()).params, nnx.Sequential)
assert_type(jd.load_model("run", like=make).params, nnx.Sequential)
assert_type(jd.load_model("run").params, Any)
"""


@pytest.mark.slow
@pytest.mark.essential
def test_pyright_accepts_the_programs_of_users(tmp_path):
    (tmp_path / "typed.py").write_text(TYPED)
    for page in [ROOT / "docs/start/tutorial.md", *(ROOT / "docs").rglob("*_walkthrough.md")]:
        blocks = [x.code for x in pages.blocks(page.read_text("utf-8")) if x.language == "python"]
        (tmp_path / f"{page.stem}.py").write_text("\n\n".join(blocks), "utf-8")

    command = [
        sys.executable,
        "-m",
        "pyright",
        "--pythonpath",
        sys.executable,
        "examples",
        tmp_path,
    ]
    # Without this variable, the wrapper would ask the package index for a newer version.
    environment = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
