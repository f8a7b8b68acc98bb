"""What a user can get wrong in a task is refused before anything compiles, by a sentence with the cure."""

import dataclasses
import os

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.cli import main

W = 4
POINTS = {"x": np.ones((64, 3), np.float32), "label": np.zeros(64, np.int32)}
STREAM = jd.data.Stream(POINTS, jd.data.split.iid(64, W, seed=0), batch_size=8, seed=0)


def loss(params, batch, key):
    return jnp.mean((batch["x"] @ params - 1.0) ** 2), {}


def experiment(*, steps=2, **fields):
    fields = {"init": lambda key: jnp.zeros(3), "loss_fn": loss, "stream": STREAM, **fields}
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)),
        task=jd.tasks.Task(**fields),
        steps=steps,
        workers=W,
        writers=(),
    )


def measured(**fields):
    """The evaluations of a task, one of whose fields is wrong."""
    fields = {
        "batches": lambda: [POINTS],
        "measure": lambda params, batch, key: (batch["x"] @ params).sum(),
        "compute": lambda merged: {"sum": float(merged)},
        **fields,
    }
    return {"evaluations": {"test": jd.tasks.Evaluation(**fields)}}


class WithoutWorkers:
    batch = staticmethod(STREAM.batch)


def errors(params, batch):
    return {"error": batch["x"] @ params}


WRONG = {
    "no dict": (
        {"evaluations": {"test": jd.tasks.evaluation.mean(lambda p, b: b["x"] @ p, POINTS)}},
        r"evaluation.mean returned an array: expected a dict",
    ),
    "better": (
        {"evaluations": {"test": jd.tasks.evaluation.mean(errors, POINTS, better={"a": "lower"})}},
        r"better of evaluation.mean has a, but the function returned error",
    ),
    "init": ({"init": lambda: jnp.zeros(3)}, r"init of the task takes \(\).* def init\(key\)"),
    "loss": (
        {"loss_fn": lambda params: (0.0, {})},
        r"loss_fn of the task takes \(params\).* def loss_fn\(params, batch, key\)",
    ),
    "samples": ({"samples": {}}, r"samples of the task is a dict.* def samples\(params, key\)"),
    "integers": ({"init": lambda key: jnp.zeros(3, int)}, r"params is int32\[3\] .*no gradient"),
    "stream": ({"stream": WithoutWorkers()}, r"WithoutWorkers, lacks workers"),
    "steps": ({"stream": [1, 2]}, r"list, lacks batch\(step\)"),
    "generator": (measured(batches=(x for x in [POINTS])), r"is a generator.* def batches\(\)"),
    "measure": (measured(measure=lambda params, batch: 0.0), r"def measure\(params, batch, key\)"),
    "accuracy": (
        {"evaluations": {"test": jd.tasks.evaluation.accuracy(lambda *_: {"a": 1.0}, POINTS)}},
        r"evaluation.accuracy returned dict: expected logits \[examples, classes\]",
    ),
}


@pytest.mark.parametrize("name", WRONG)
def test_an_invalid_task_is_rejected_before_the_run_begins(name, tmp_path):
    fields, message = WRONG[name]
    with pytest.raises(jd.Refused, match=message):
        jd.train(experiment(**fields), tmp_path, log=lambda line: None)
    assert not (tmp_path / "experiment.json").exists()


@pytest.mark.parametrize(
    "schedule", [lambda count: "slow", lambda count: None, lambda count: jnp.ones(2), lambda _: 1j]
)
def test_a_schedule_that_returns_no_number_is_rejected_at_once(schedule):
    made = experiment()
    with pytest.raises(jd.Refused, match="the schedule 'learning_rate' returned .*one number"):
        dataclasses.replace(made, schedules={"learning_rate": schedule})


@pytest.mark.medium
def test_a_task_that_changes_the_working_directory_does_not_move_the_run(tmp_path, monkeypatch):
    def init(key):
        os.chdir("/")
        return jnp.zeros(3)

    monkeypatch.chdir(tmp_path)
    jd.train(experiment(init=init), "run", log=lambda line: None)
    assert (tmp_path / "run" / "checkpoints" / "2").is_dir()


def test_more_shapes_than_buckets_have_are_reported_once_for_they_recompile():
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=W)
    state = trainer.init(jnp.zeros(3))
    for size in range(1, 17):
        trainer.check(state, {"x": np.ones((W, size, 3), np.float32)})
    with pytest.warns(UserWarning, match="more than 16 shapes"):
        trainer.check(state, {"x": np.ones((W, 17, 3), np.float32)})
    trainer.check(state, {"x": np.ones((W, 18, 3), np.float32)})  # warnings are errors here


def test_a_state_and_parameters_are_not_taken_for_each_other():
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=W)
    state = trainer.init(jnp.zeros(3))
    for given_a_state in (trainer.init, lambda state: trainer.lower(state, STREAM.batch(0))):
        with pytest.raises(jd.Refused, match=r"write trainer\.readout\(state\)"):
            given_a_state(state)
    with pytest.raises(jd.Refused, match=r"write state = trainer\.init\(params\)"):
        trainer.step(jnp.zeros(3), STREAM.batch(0))


def test_a_donated_state_is_not_saved(tmp_path):
    state = {"w": jnp.ones(3)}
    jax.tree.map(lambda x: x.delete(), state)
    with pytest.raises(
        jd.Refused, match=r"w.* is deleted: .* save the state that trainer.step returned"
    ):
        jd.checkpoint.save(tmp_path, 1, state)


CONFIG = """
import jax.numpy as jnp
import jaxdist as jd, optax

def experiment(*, steps: int = 1) -> jd.Experiment:
    task = jd.tasks.digits(2)
    test = task.evaluations["test"]._replace(measure=lambda params, batch, key: ())
    def loss_fn(params, batch, key):
        return task.loss_fn(params, batch, key)[0], {"note": "text"}
    wrong = task._replace(CHANGE)
    return jd.Experiment(algorithm=jd.all_reduce(optax.sgd(0.1)), task=wrong, steps=steps, workers=2)
"""


@pytest.mark.parametrize("change", ["evaluations={'test': test}", "loss_fn=loss_fn"])
def test_check_rejects_what_train_rejects_in_the_same_words(change, tmp_path, capsys):
    config = tmp_path / "config.py"
    config.write_text(CONFIG.replace("CHANGE", change))
    refusals = []
    for words in (["check"], ["train", "--workdir", str(tmp_path / "run")]):
        assert main.main([words[0], str(config), *words[1:]]) == 2
        refusals.append(capsys.readouterr().err)
    assert refusals[0] == refusals[1] != ""


@pytest.mark.medium
def test_a_run_says_that_every_process_makes_all_parameters(tmp_path):
    """Those of NumPy can not be made where they live, on the devices of each worker."""
    x = np.ones((8, 64), np.float32)
    stream = jd.data.Stream(x, jd.data.split.iid(8, 1, seed=0), batch_size=4, seed=0)
    task = jd.tasks.Task(
        init=lambda key: np.asarray(jax.random.normal(key, (64, 32))),
        loss_fn=lambda params, batch, key: (jnp.mean(batch @ params), {}),
        stream=stream,
    )
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)),
        task=task,
        steps=1,
        workers=1,
        writers=(),
        execution=jd.Execution(model_axes=(("fsdp", 2),)),
    )
    lines = []
    jd.train(experiment, tmp_path, log=lines.append)
    assert any("every process makes all initial parameters" in line for line in lines)
