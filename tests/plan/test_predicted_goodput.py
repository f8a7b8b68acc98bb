"""Predicted goodput against a job whose failures are drawn one by one."""

import json

import numpy as np
import pytest

from jaxdist.cli.main import main
from jaxdist.plan import goodput
from jaxdist.plan.goodput import Failures


def simulated(interval, *, per_hour, restart, save, stored, seed=0, failures=40_000):
    """The share of useful time until so many failures have come, each save counting once it is stored."""
    draw, between = np.random.default_rng(seed), 3600 / per_hour
    useful = total = 0.0
    for life in draw.exponential(between, failures):
        total += life
        working = life - restart
        if working <= 0:  # the next failure came before the restart was over
            continue
        whole = int(working // (interval + save))
        # The last save of this life may not have reached the store.
        late = working - whole * (interval + save) < stored
        useful += interval * max(whole - late, 0)
    return useful / total


@pytest.mark.parametrize(
    ("interval", "values"),
    [
        (600, {"per_hour": 0.5, "restart": 60, "save": 2, "stored": 0}),
        (120, {"per_hour": 6, "restart": 30, "save": 5, "stored": 0}),
        (300, {"per_hour": 2, "restart": 200, "save": 1, "stored": 100}),
    ],
)
def test_the_formula_is_the_mean_of_drawn_failures(interval, values):
    failures = Failures(restart_seconds=values["restart"], save_seconds=values["save"])
    share = goodput.goodput(
        interval, failures, per_hour=values["per_hour"], stored_seconds=values["stored"]
    )
    assert share == pytest.approx(simulated(interval, **values), abs=0.01)


@pytest.mark.parametrize("per_hour", [0.01, 0.5, 20])
def test_no_other_interval_has_a_higher_goodput(per_hour):
    failures = Failures(restart_seconds=60, save_seconds=3)
    best = goodput.best_interval(failures, per_hour=per_hour)
    shares = [
        goodput.goodput(best * factor, failures, per_hour=per_hour) for factor in (0.8, 1, 1.25)
    ]
    assert max(shares) == shares[1]


def test_saves_wait_for_the_object_store_and_hopeless_jobs_reach_nothing():
    assert goodput.best_interval(Failures(), per_hour=1, stored_seconds=900) == 900
    assert goodput.goodput(1e9, Failures(), per_hour=10) == 0
    assert goodput.goodput(60, Failures(save_seconds=0), per_hour=0) == 1


@pytest.mark.medium
def test_plan_says_how_often_to_save(capsys, tmp_path):
    config = "configs/digits_gossip.py"
    file = tmp_path / "plan.json"
    command = ["plan", config, "--workers", "64", "--json", str(file)]
    assert main([*command, "--failures-per-hour", "2", "--restart-seconds", "90"]) == 0
    (row,) = json.loads(file.read_text())["goodput"]
    assert row["failures_per_hour"] == 2
    assert 0 < row["goodput"] < row["best_goodput"] < 1 - 2 * 90 / 3600 + 0.01
    assert "best save_every" in capsys.readouterr().out
    assert main([*command, "--failures-per-hour", "-1"]) == 2


@pytest.mark.medium
def test_a_small_job_is_planned_at_its_size_and_without_alarm(capsys, tmp_path):
    file = tmp_path / "plan.json"
    command = ["plan", "configs/digits_gossip.py", "--steps", "400", "--json", str(file)]
    assert main([*command, "--target", "v5litepod-8"]) == 0
    out = capsys.readouterr().out
    assert "goodput" not in out
    assert "With 8 workers the run or its steps are too short" in out
    assert "fewer chips would do" in out
    written = json.loads(file.read_text())
    assert [(job["workers"], job["hosts"]) for job in written["jobs"]] == [(8, 1)]
    assert written["goodput"][0]["best_save_every"] == 400


@pytest.mark.medium
def test_a_long_job_shows_its_goodput_by_default(capsys):
    slow = ["--target", "l40s:2*2", "--utilisation", "1e-7", "--steps", "100000"]
    assert main(["plan", "configs/digits_gossip.py", *slow]) == 0
    out = capsys.readouterr().out
    assert "best save_every" in out
    assert "too short" not in out
    assert "fewer chips" not in out
