"""The model of an unfinished run is loaded only by its step."""

import shutil
import signal

import optax
import pytest

import jaxdist as jd
from jaxdist.cli.main import main

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]


def train(folder, steps=4, **fields):
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.01)),
        task=jd.tasks.digits(2),
        workers=2,
        steps=steps,
        save_every=2,
        **fields,
    )
    return jd.train(experiment, folder, verbose=False)


@pytest.mark.slow
@pytest.mark.essential
def test_only_the_default_step_of_an_unfinished_run_is_rejected(tmp_path, capsys):
    run = tmp_path / "run"
    train(run)
    assert jd.load_model(run).step == 4

    shutil.rmtree(run / "checkpoints/4")
    with pytest.raises(jd.Refused, match="is that of step 2 of 4.* write step=2"):
        jd.load_model(run)
    assert jd.load_model(run, step="newest").step == 2
    assert jd.load_model(run, step=2).step == 2

    assert main(["export", str(run), "--to", str(tmp_path / "export")]) == 2
    assert main(["predict", str(run), str(tmp_path / "rows.csv")]) == 2
    assert main(["eval", str(run), "--file", str(tmp_path / "rows.csv")]) == 2
    assert capsys.readouterr().err.count("write --step 2") == 3
    assert not (tmp_path / "export").exists()
    assert main(["export", str(run), "--step", "2", "--to", str(tmp_path / "export")]) == 0
    assert "2 of 4" in capsys.readouterr().out
    assert jd.load_model(tmp_path / "export").step == 2


@pytest.mark.slow
def test_an_extension_that_has_saved_nothing_is_unfinished(tmp_path):
    train(tmp_path, steps=2)
    train(tmp_path, steps=4)
    shutil.rmtree(tmp_path / "checkpoints/4")
    with pytest.raises(jd.Refused, match="is that of step 2 of 4"):
        jd.load_model(tmp_path)


def test_a_run_that_its_stopping_criterion_has_ended_is_finished(tmp_path):
    train(tmp_path, evaluate_every=2, stop=lambda history, better: bool(history))
    assert jd.load_model(tmp_path).step == 2


def test_the_outcome_of_a_stopped_run_has_only_its_best_model(tmp_path):
    interrupt = jd.Callback(lambda model, step: signal.raise_signal(signal.SIGINT), every=4)
    keep = jd.checkpoint.Keep(1, best="test/accuracy")
    with pytest.warns(jd.ResultWarning, match="was stopped"):
        outcome = train(tmp_path, steps=40, evaluate_every=2, callbacks=[interrupt], keep=keep)
    for name in ("model", "params"):
        with pytest.raises(jd.Refused, match=rf"no final model.*step={outcome.step}\).params"):
            getattr(outcome, name)
    assert outcome.best.model.keys() == jd.load_model(tmp_path, step=outcome.step).params.keys()
