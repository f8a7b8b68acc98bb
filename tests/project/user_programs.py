"""Writes the programs of users that pyright has to accept: the tutorial, the walkthroughs, and typed calls.

PYTHONPATH=tests python tests/project/user_programs.py FOLDER
"""

import sys
from pathlib import Path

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


def write_programs(folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    (folder / "typed.py").write_text(TYPED)
    for page in [ROOT / "docs/start/tutorial.md", *(ROOT / "docs").rglob("*_walkthrough.md")]:
        blocks = [x.code for x in pages.blocks(page.read_text("utf-8")) if x.language == "python"]
        (folder / f"{page.stem}.py").write_text("\n\n".join(blocks), "utf-8")


if __name__ == "__main__":
    write_programs(Path(sys.argv[1]))
