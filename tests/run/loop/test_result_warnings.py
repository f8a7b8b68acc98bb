"""What affects a result is a Python warning, stays in the record, and is marked in comparisons."""

import signal
import warnings
from pathlib import Path

import numpy as np
import optax
import pytest
from support.second_runs import make_experiment

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.record.run_folder import read_record
from jaxdist.run.state.reshuffled_examples import describe_reshuffling

pytestmark = [
    pytest.mark.usefixtures("standard_promotion"),
    pytest.mark.filterwarnings("error:.* steps never reach the model"),
    pytest.mark.filterwarnings("error:.* the initial weights are still"),
]
SLOW_EMA = "after 8 steps, the initial weights are still 43% of the EMA"


def make_averaged(decay=0.9, seed=0):
    algorithm = jd.averaged(jd.all_reduce(optax.sgd(0.1)), decay=decay)
    return make_experiment(algorithm=algorithm, seed=seed)


def make_diloco(period=3, **fields):
    return make_experiment(
        algorithm=jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=period), **fields
    )


@pytest.mark.slow
@pytest.mark.essential
def test_verbose_false_leaves_only_the_warning_which_points_to_the_caller(tmp_path, capfd):
    for _ in range(2):
        with pytest.warns(jd.ResultWarning, match=SLOW_EMA) as caught:
            jd.train(make_averaged(), tmp_path, verbose=False)
        assert [warning.filename for warning in caught] == [__file__]
    assert capfd.readouterr() == ("", "")


@pytest.mark.medium
def test_a_quiet_sweep_warns_if_it_is_interrupted(tmp_path):
    def experiment(*, period):
        interrupt = jd.Callback(lambda model, step: signal.raise_signal(signal.SIGINT), every=2)
        return make_diloco(period, callbacks=[interrupt])

    with pytest.warns(jd.ResultWarning, match="was stopped before all runs have ended"):
        sweep = jd.sweep(experiment, tmp_path, values={"period": [1, 2]}, verbose=False)
    assert not sweep.finished


@pytest.mark.slow
@pytest.mark.essential
def test_the_record_and_the_last_line_have_a_warning(tmp_path):
    lines = []
    with warnings.catch_warnings(action="ignore"):
        jd.train(make_averaged(), tmp_path, log=lines.append)
    (message,) = read_record(tmp_path)["warnings"]
    assert message.startswith(SLOW_EMA)
    assert lines[-1] == f"warning: {message}"


@pytest.mark.slow
def test_a_sweep_and_a_comparison_repeat_a_warning(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.warns(jd.ResultWarning, match=SLOW_EMA):
        sweep = jd.sweep(make_averaged, "sweep", values={"decay": [0.9, 0.5]}, seeds=2)
    warning = sweep.table.splitlines()[-1]
    assert warning.startswith(f"warning: in decay=0.9,seed=0 and 1 more, {SLOW_EMA}")
    assert main.main(["compare", "sweep"]) == 0
    assert SLOW_EMA in capsys.readouterr().err
    for report in ("report.html", "report.md"):
        assert f"decay=0.9: {SLOW_EMA}" in Path(report).read_text()


SGD = optax.sgd(0.1)


def test_repeated_and_missed_examples_are_counted_exactly():
    def make_stream(workers):
        shards = jd.data.split.iid(240, workers, seed=0)
        return jd.data.Stream(np.arange(240), shards, batch_size=12 // workers, seed=0)

    old = make_stream(2)
    new = make_stream(4)
    second_epoch = [*old.batches(20, 7).ravel(), *new.batches(27, 13).ravel()]
    visits = np.bincount(second_epoch, minlength=240)
    counts = f"{sum(visits == 2)} examples repeat and {sum(visits == 0)} are missed"
    assert counts in describe_reshuffling(old, new, 27)
    assert describe_reshuffling(old, new, 20) == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    "optimizer", [optax.MultiSteps(SGD, 3), optax.chain(SGD, optax.apply_every(3))]
)
@pytest.mark.essential
def test_gradients_that_optax_has_only_accumulated_are_counted(optimizer, tmp_path):
    with pytest.warns(jd.ResultWarning, match="the last 2 steps never reach the model"):
        jd.train(make_experiment(optimizer), tmp_path)


@pytest.mark.medium
def test_an_extension_past_the_end_of_a_schedule_gets_a_warning(tmp_path):
    optimizer = optax.sgd(optax.cosine_decay_schedule(0.1, 8))
    jd.train(make_experiment(optimizer), tmp_path)
    with pytest.warns(jd.ResultWarning, match="steps 9 to 12 have left the model as it was"):
        jd.train(make_experiment(optimizer, steps=12), tmp_path)
