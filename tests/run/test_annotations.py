"""Annotations may be aliases, or name types that only the type checker imports."""

from typing import TYPE_CHECKING, Annotated, Literal

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.run.config import command_line
from jaxdist.utils.annotations import read_option_types

if TYPE_CHECKING:
    from pathlib import Path

    from jax import Array

    from jaxdist import Experiment

type Files = list[str]
type Mode = Annotated[Literal["fast", "exact"], "a remark"]


def test_a_loss_may_name_a_type_that_is_not_imported():
    def loss_fn(x: Array, targets: Array) -> Array:
        return jnp.mean((x - targets) ** 2)

    trainer = jd.execute(jd.all_reduce(optax.sgd(0.25)), loss_fn)
    state, _ = trainer.step(trainer.init(0.0), jnp.arange(8.0))
    assert trainer.readout(state) == 1.75


@pytest.mark.medium
def test_so_may_every_function_of_a_task(tmp_path):
    def init(key: Array) -> Array:
        return jnp.zeros(())

    def loss_fn(x: Array, targets: Array) -> Array:
        return jnp.mean((x - targets) ** 2)

    def predict(x: Array, inputs: Array) -> Array:
        return x * inputs

    def measure(x: Array, batch: Array) -> dict[str, Array]:
        return {"error": batch["target"] - x}

    def schedule(step: Array) -> Array:
        return jnp.float32(0.5)

    targets = np.arange(8, dtype=np.float32)
    test = jd.tasks.evaluation.mean(measure, {"target": targets + 10}, better="lower")
    task = jd.tasks.Task(
        init=init,
        loss_fn=loss_fn,
        stream=jd.data.Stream(targets, batch_size=8),
        evaluations={"test": test},
        predict=predict,
        example=targets,
    )
    algorithm = jd.all_reduce(optax.sgd(schedule))
    outcome = jd.train(jd.Experiment(algorithm=algorithm, task=task, steps=2), tmp_path)
    assert outcome.last["test/error"] == 10
    np.testing.assert_array_equal(jd.load_model(tmp_path).predict(targets), 3.5 * targets)


@pytest.mark.parametrize("decorate", [lambda function: function, jd.options.flatten])
def test_the_repeated_flags_of_an_alias_of_a_list_add_up(decorate):
    @decorate
    def experiment(*, files: Files | None = None, mode: Mode = "exact") -> Experiment: ...

    words = ["--files", "a", "--mode", "fast", "--files", "b"]
    bound = command_line.read(experiment, words, program="train")
    assert bound.arguments == {"files": ["a", "b"], "mode": "fast"}


def test_an_alias_loses_its_remarks_as_a_plain_type_does():
    def experiment(*, mode: Mode): ...

    assert read_option_types(experiment) == {"mode": Literal["fast", "exact"]}


def test_an_option_whose_type_is_not_imported_is_named():
    def experiment(*, files: list[Path] | None = None): ...

    with pytest.raises(jd.Refused, match="the type of the option files is not defined"):
        command_line.read(experiment, [], program="train")
