"""Recipes for whole runs: a folder that a killed run goes on from, out of a script or a notebook."""

import contextlib

import optax
import pytest
from runs import lines

import jaxdist as jd
from jaxdist import checkpoint


@pytest.mark.slow
def test_the_recipe_for_a_run_from_a_script_works(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    experiment = jd.Experiment(
        algorithm=jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(4)),
        task=jd.tasks.digits(4, batch_size=32),
        steps=30,
        workers=4,
        evaluate_every=10,
        save_every=10,
    )
    outcome = jd.train(experiment, "runs/a")  # the same line goes on with what is there
    print(outcome.step, outcome.last["test/accuracy"])

    assert (outcome.step, outcome.finished) == (30, True)
    assert outcome.last == lines(tmp_path / "runs/a")[-1]
    assert outcome.last["loss"] < lines(tmp_path / "runs/a")[0]["loss"]
    assert jd.train(experiment, "runs/a") == outcome


@pytest.mark.slow
def test_the_recipe_for_writers_keep_and_stop_works(tmp_path, monkeypatch, standard_promotion):
    monkeypatch.chdir(tmp_path)

    @contextlib.contextmanager
    def as_csv(run):
        with open(run.folder / f"from_{run.begin}.csv", "w") as file:
            yield jd.writers.Writer(
                write=lambda step, line: print(step, line["loss"], sep=",", file=file),
                sync=file.flush,
            )

    schedule = optax.cosine_decay_schedule(0.1, 300)
    experiment = jd.Experiment(
        algorithm=jd.gossip(optax.sgd(schedule), jd.topology.ring(4)),
        task=jd.tasks.digits(4, batch_size=32),
        steps=300,
        workers=4,
        evaluate_every=5,
        save_every=5,
        writers=(as_csv, jd.writers.tensorboard()),
        schedules={"learning_rate": schedule},  # in the lines; inject_hyperparams needs none
        keep=jd.checkpoint.Keep(newest=1, best="test/accuracy"),
        stop=jd.early_stopping("test/accuracy", patience=2, min_delta=0.5),
    )
    outcome = jd.train(experiment, "runs/b")

    run = tmp_path / "runs" / "b"
    written = lines(run)
    assert outcome.finished
    assert outcome.step == written[-1]["step"] < 300
    rows = [f"{line['step']},{line['loss']}" for line in written]
    assert (run / "from_0.csv").read_text().splitlines() == rows
    scores = {line["step"]: line["test/accuracy"] for line in written if "test/accuracy" in line}
    best = max(scores, key=lambda step: (scores[step], step))
    assert checkpoint.steps(run / "checkpoints") == sorted({best, outcome.step})
    assert [*(run / "events").iterdir()]
