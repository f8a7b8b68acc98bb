"""Advice on methods: the ranking follows the network and the data, and stays within what was measured."""

import math
import pathlib

import jax.numpy as jnp
import optax
import pytest
from cases import one_in

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.plan import advise, predict
from jaxdist.simulation.network import PRESETS

ROOT = pathlib.Path(__file__).parents[2]
COUNTS = sorted({row["workers"] for row in advise.study()["rows"]})
PARAMS = advise.params_of(500e6)


def advised(network, *, split="iid", workers=8, step_seconds=0.2, slower=1):
    return advise.advise(
        PARAMS, step_seconds, workers=workers, network=PRESETS[network], split=split, slower=slower
    )


@pytest.mark.parametrize("workers", COUNTS)
def test_all_reduce_wins_on_a_fast_network_and_a_method_that_sends_rarely_on_a_slow_one(workers):
    fast, slow = (advised(name, workers=workers) for name in ("nvlink4", "home_uplink"))
    assert advise.equally_fast(fast)[0] == "all_reduce"
    assert advise.equally_fast(slow) == ["diloco, period 30, sparse"]


def test_workers_of_a_machine_share_its_link():
    """Two machines with two GPUs each; of a ring, half of the messages stay in a machine."""
    link = PRESETS["ethernet_10g"]
    alone, shared = (
        {row.method: row.prediction.exchange_seconds for row in rows}
        for rows in (
            advised("ethernet_10g", workers=4),
            advise.advise(PARAMS, 0.2, workers=4, machines=2, network=link),
        )
    )
    size = 500e6 / link.bytes_per_second
    assert alone["all_reduce"] == pytest.approx(1.5 * size, rel=0.01)  # 2 (4 - 1) / 4
    assert shared["all_reduce"] == pytest.approx(
        size * (1 + 1.25 / 31.5), rel=0.01
    )  # 2 (2 - 1) / 2
    assert shared["gossip, ring"] == pytest.approx(2 * size, rel=0.01)
    # To the next worker one message leaves a machine, to the one after it both do.
    assert shared["gossip, one_peer_exponential"] == pytest.approx(1.5 * size, rel=0.01)
    with pytest.raises(jd.Refused, match="machines=3: expected as many as can share 4 workers"):
        advise.advise(PARAMS, 0.2, workers=4, machines=3, network=link)


def test_different_data_penalize_gossip_and_not_all_reduce():
    for workers in COUNTS:
        similar, different = (advise.steps_factors(s, workers) for s in ("iid", "by_label"))
        assert different["gossip, ring"].median > 1.5 * similar["gossip, ring"].median
        assert similar["all_reduce"].median == different["all_reduce"].median == 1.0


def test_rows_are_sorted_and_those_without_a_prediction_are_last(monkeypatch):
    rows = advised("ethernet_10g", split="by_label")
    assert [row.seconds for row in rows] == sorted(row.seconds for row in rows)
    assert {row.method for row in rows} == predict.METHODS.keys() == advise.STARTS.keys()
    factors = advise.steps_factors("iid", 8)
    del factors["local_sgd, period 8"]
    monkeypatch.setattr(advise, "steps_factors", lambda split, workers: factors)
    rows = advised("ethernet_10g")
    assert rows[-1].method == "local_sgd, period 8"
    assert "not measured" in advise.table(rows).splitlines()[-1]


@pytest.mark.medium
@pytest.mark.parametrize("name", one_in(4, predict.METHODS))
def test_seconds_of_a_step_are_those_of_the_simulation(name):
    """Of a whole period; a simulated step takes as long as the slowest worker."""
    link, workers = PRESETS["ethernet_1g"], 4
    method = predict.METHODS[name](workers, optax.sgd(0.1))
    params = jnp.zeros(1000)
    assert method.synchronization
    steps = method.synchronization.period
    clock = jd.clock.constant(workers)
    trainer = jd.execute(
        jd.timed(method, clock, link), lambda x, batch, key: (x.sum() * 0, {}), workers=workers
    )
    _, metrics = trainer.steps(trainer.init(params), jnp.zeros((steps, workers)))
    (row,) = (
        row
        for row in advise.advise(params, 1.0, workers=workers, network=link)
        if row.method == name
    )
    assert metrics["simulated_seconds"][-1] / steps == pytest.approx(
        row.prediction.step_seconds, rel=1e-5
    )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"step_seconds": -1.0}, "step_seconds=-1"),
        ({"step_seconds": math.nan}, "above 0"),
        ({"workers": 1}, "expected at least 2 workers"),
        ({"workers": 1000}, "write at most"),
        ({"split": "dirichlet"}, "was not measured"),
    ],
)
def test_unmeasured_settings_are_rejected(options, message):
    with pytest.raises(jd.Refused, match=message):
        advised("ethernet_10g", **options)


def test_every_suggestion_is_a_command_that_works_wherever_jaxdist_is_installed():
    for start in advise.STARTS.values():
        scope = {"jd": jd, "optax": optax, "workers": 8}
        assert isinstance(eval(start.begin, scope), jd.Algorithm)


def test_the_table_of_steps_is_complete():
    rows = advise.study()["rows"]
    expected = {
        (method, split, workers)
        for method in predict.METHODS.keys() - advise.SAME_STEPS.keys()
        for split in ("iid", "by_label")
        for workers in COUNTS
    }
    assert {(row["method"], row["split"], row["workers"]) for row in rows} == expected


@pytest.mark.slow
def test_the_command_takes_a_config_or_numbers(capsys):
    config = str(ROOT / "configs" / "digits_gossip.py")
    given = ["advise", config, "--network", "ethernet_1g", "--batch-size", "8"]
    assert main.main([*given, "--workers", "16"]) == 0
    output = capsys.readouterr().out
    assert "16 workers on ethernet_1g, data iid: a PREDICTION" in output
    assert "19,240 bytes" in output
    assert "measured here" in output
    numbers = ["advise", "--model-bytes", "500e6", "--step-seconds", "0.2"]
    assert main.main([*numbers, "--data", "by-label"]) == 0
    assert "500,000,000 bytes" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "expected a config"),
        (["--model-bytes", "1e6"], "expected a config"),
        (["--model-bytes", "-5", "--step-seconds", "1"], "--model-bytes -5"),
        (
            ["--model-bytes", "5", "--step-seconds", "1", "--network", "pigeon"],
            "jd.network.PRESETS",
        ),
        (["--model-bites", "5"], "--model-bites"),
        (
            [str(ROOT / "configs" / "digits_gossip.py"), "--model-bytes", "5"],
            "already defines a model",
        ),
    ],
)
def test_a_command_without_what_it_needs_is_rejected(words, message, capsys):
    assert main.main(["advise", *words]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(("network", "is_slow"), [("100Mbit/s", True), ("ethernet_1g", False)])
def test_a_slow_link_leads_to_the_recipes(network, is_slow, capsys):
    sizes = ["--model-bytes", "500e6", "--step-seconds", "0.2"]
    assert main.main(["advise", *sizes, "--network", network]) == 0
    assert ("--recipe one_bit" in capsys.readouterr().out) == is_slow


def test_sites_that_differ_in_speed_on_a_slow_link_are_advised_not_to_wait(capsys):
    given = ["advise", "--model-bytes", "500e6", "--step-seconds", "0.2", "--workers", "2"]
    assert main.main([*given, "--network", "100Mbit/s", "--slower", "3"]) == 0
    (advice,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("advice"))
    assert "timed rounds, sparse: jd.Joint(" in advice
    rows = {
        row.method: row.prediction
        for row in advised("nvlink4", workers=2, step_seconds=0.2, slower=3)
    }
    assert rows["all_reduce"].compute_seconds == pytest.approx(0.6)
    assert rows["all_reduce, balanced"].compute_seconds == pytest.approx(0.3)
