"""The plan of a site: against the measured benchmarks, against real messages, and by its formulas."""

import json
import re

import jax
import pytest
from support.source_tree import ROOT

from benchmarks.cross_site import sites as benchmark
from benchmarks.programs import site_workload as work
from jaxdist.cli import main, plan_site
from jaxdist.plan import site_rounds
from jaxdist.run.config import config_file
from jaxdist.simulation.network import Network

pytestmark = pytest.mark.usefixtures("standard_promotion")

PAGE = (ROOT / "docs/evidence/benchmarks.md").read_text("utf-8")
WORKLOAD = ROOT / "benchmarks/programs/site_by_jaxdist.py"
LANGUAGE_MODEL = ROOT / "configs/language_model.py"
LOOPBACK_MEGABITS = 1e4


@pytest.fixture(autouse=True)
def _as_users_have_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with jax.numpy_rank_promotion("allow"):
        yield


def make_plan(config, options, *, megabits, step_seconds):
    """The benchmarks add no latency."""
    return plan_site.make_plan(
        config_file.read(str(config), options.split()).experiment,
        "h100:8",
        Network("link", 0.0, megabits * 1e6 / 8, ""),
        chips=1,
        utilisation=0.4,
        step_seconds=step_seconds,
        store_bandwidth=1e9,
    )


@pytest.mark.medium
@pytest.mark.parametrize(
    ("delay", "measured"), [(benchmark.DELAY, 99.3), (benchmark.LONG_DELAY, 98.9)]
)
def test_the_share_of_training_is_the_measured_one(delay, measured):
    megabits = benchmark.SLOW_MEGABITS / 2  # Two sites share the link.
    plan = make_plan(
        WORKLOAD, f"--delay {delay}", megabits=megabits, step_seconds=work.STEP_SECONDS
    )
    assert 100 * plan.prediction.efficiency == pytest.approx(measured, rel=0.2)


@pytest.mark.medium
@pytest.mark.parametrize(("sites", "models"), [(2, 1.6), (8, 2.5)])
def test_the_traffic_and_the_round_are_the_measured_ones(sites, models):
    plan = make_plan(
        WORKLOAD, f"--sites {sites}", megabits=LOOPBACK_MEGABITS, step_seconds=work.STEP_SECONDS
    )
    assert plan.link_bytes / work.MODEL_BYTES == pytest.approx(models, rel=0.2)
    assert plan.round_seconds == pytest.approx(4.37, rel=0.2)
    assert plan.snapshot_bytes == 2 * work.MODEL_BYTES


@pytest.mark.slow
def test_four_sites_that_hide_their_exchange_train_for_the_measured_share():
    seconds, share = re.search(r"four sites took (\S+) s, .* trained for (\d+) %", PAGE).groups()
    options = "--recipe one_bit --site 0 --sites 4 --workers 4 --folder shared --steps 1980"
    options += " --layers 5 --width 128 --context 64 --batch-size 24"
    plan = make_plan(LANGUAGE_MODEL, options, megabits=10 / 4, step_seconds=float(seconds))
    assert 100 * plan.prediction.efficiency == pytest.approx(int(share), rel=0.05)
    assert 1 < 8 * plan.message_bytes / plan.parameters < 1.1
    assert plan.snapshot_bytes == 4 * plan.parameters


@pytest.mark.slow
def test_the_advice_hides_the_exchange():
    def plan(delay, step_seconds=0.4):
        return make_plan(WORKLOAD, f"--delay {delay}", megabits=25, step_seconds=step_seconds)

    waiting = plan(2)
    assert waiting.prediction.efficiency < 0.8
    batch, delay = (float(re.search(r"[\d.]+", fix)[0]) for fix in waiting.advice)
    for hidden in plan(int(delay)), plan(2, 0.4 * batch):
        assert (hidden.prediction.efficiency, hidden.advice) == (1, [])
    assert plan(int(delay) - 1).prediction.efficiency < 1


@pytest.mark.slow
def test_the_command_sizes_a_large_site_with_its_outer_state_on_the_host(capsys):
    options = "--site 0 --sites 4 --workers 4 --folder shared --algorithm diloco --inner adamw"
    options += " --compress plain_sign --layers 2 --width 1024 --context 8 --batch-size 1"
    command = ["plan", str(LANGUAGE_MODEL), "--target", "h100:1", *options.split()]
    assert main.main([*command, "--network", "100Mbit/s", "--json", "plan.json"]) == 0
    output = capsys.readouterr()
    assert not output.err
    assert "to hide the exchange    with jd.streaming_diloco" in output.out

    with open("plan.json", encoding="utf-8") as file:
        plan = json.load(file)["site"]
    model_bytes = 4 * plan["parameters"]
    assert plan["share_of_training"] < 0.05
    assert plan["snapshot_seconds"] == pytest.approx(2 * model_bytes / 12.5e6, abs=1)
    assert plan["job"]["step_bytes"] < 5 * model_bytes < plan["job"]["exchange_bytes"]
    assert plan["job"]["host_save_bytes"] > (5 + 2) * model_bytes


@pytest.mark.medium
def test_a_link_is_rejected_for_a_run_that_is_no_site(capsys):
    assert main.main(["plan", str(ROOT / "configs/digits_gossip.py"), "--network", "1Gbit/s"]) == 2
    assert "--network is for the rounds of a site" in capsys.readouterr().err


@pytest.mark.parametrize("sites", [2, 4, 9])
def test_each_rate_is_where_two_ways_of_training_take_equally_long(sites):
    parameters, step, period, delay = 3e6, 0.7, 6, 4

    def time_sites(rate):
        exchange = parameters / rate + (sites - 1) * parameters / rate
        return max(period * step, (period - delay) * step + exchange)

    def time_ring(rate, bits):
        return period * max(step, 2 * (sites - 1) * (parameters / sites) * bits / rate)

    schedule = site_rounds.Schedule(period, delay, step)
    rates = site_rounds.compute_rates(parameters, sites * parameters, schedule, sites=sites)
    float32, int4, hidden = rates
    for rate, bits in ((float32, 32), (int4, 4.5)):
        assert time_ring(rate, bits) == pytest.approx(time_sites(rate))
        assert time_ring(0.99 * rate, bits) > time_sites(0.99 * rate)
    assert time_sites(0.99 * hidden) > time_sites(hidden) == pytest.approx(period * step)


@pytest.mark.medium
def test_the_sites_stop_waiting_at_the_rate_that_the_plan_names():
    def plan(megabits, step_seconds=0.4):
        return make_plan(WORKLOAD, "--delay 2", megabits=megabits, step_seconds=step_seconds)

    megabits = plan(25).rates.sites / 1e6
    assert plan(megabits).exchange_seconds == pytest.approx(2 * 0.4)
    assert plan(25, step_seconds=0.1).rates.sites is None
