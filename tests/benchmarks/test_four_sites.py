"""The comparisons of four sites with their alternatives are fair, resume, and run the guide's commands."""

import doctest
import functools
import json
import re

import pytest

from benchmarks.cross_site import (
    four_sites,
    link_rates,
    real_sites,
    recipe_trials,
    site_loss_gap,
    site_settings,
    site_tuning,
)
from benchmarks.harness import page, provenance
from jaxdist.errors import Refused
from jaxdist.run.config import config_file, config_module
from jaxdist.run.config.recipes import format_flags


@pytest.fixture(autouse=True)
def read_the_sources_once(monkeypatch):
    monkeypatch.setattr(provenance, "hash_sources", functools.cache(provenance.hash_sources))


def test_both_sides_reach_their_optimum_on_the_validation_set(tmp_path, monkeypatch):
    def train(*, seed, held_out, momentum, warmup, outer_rate=0.5, **options):
        assert (seed, held_out) == (0, "validation")
        return {"losses": [abs(momentum - 0.7) + abs(warmup - 0.2) + outer_rate]}

    monkeypatch.setattr(site_tuning, "train", train)
    places = {"folder": tmp_path / "runs", "chosen": tmp_path / "chosen.json"}
    assert site_tuning.measure(trials=2, **places).count("| 2 |") == 2
    site_tuning.measure(trials=99, **places)
    best, starts = {"momentum": 0.7, "warmup": 0.2}, site_tuning.STARTS
    assert json.loads(places["chosen"].read_text()) == {
        "data parallelism": starts["data parallelism"] | best,
        "sites": starts["sites"] | best | {"outer_rate": 0.5},
    }


def test_runs_of_the_same_new_seeds_are_compared_and_none_is_repeated(tmp_path, monkeypatch):
    seeds = []

    def train(*, seed, held_out, recipe=None, **options):
        assert held_out == "test"
        seeds.append(seed)
        return {"losses": [9, seed + (0.06 if recipe else 0)], "parameters": 1_000_000}

    monkeypatch.setattr(site_loss_gap, "train", train)
    site_loss_gap.measure(seeds=1, folder=tmp_path)
    assert seeds == [1] * 5

    text = site_loss_gap.measure(folder=tmp_path)
    assert seeds[5:] == [2, 3] * 5
    # A site sends 6 MB in each of 5,100 steps and receives as much. The link carries what all four send.
    assert "| 8 | 3 | 2.000 (1.000–3.000) |  | 61,200 | 1,632 |" in text
    # In each of 850 rounds, a site uploads one message of 125 kB and downloads three.
    assert "no delay | 16 | 3 | 2.060 (1.060–3.060) | 3.0 | 425 | 23 |" in text
    assert "| one site alone | 8 | 3 | 2.000 (1.000–3.000) | 0.0 | 0 | 0 |" in text


def test_all_rows_of_four_workers_train_on_equally_many_tokens():
    settings = site_loss_gap.list_settings().values()
    assert len({options["batch_size"] * options["steps"] for options in settings}) == 1


@pytest.mark.parametrize(
    ("losses", "sentence", "plotted_minutes"),
    [
        # The loss of the sites is halfway between those after 20 and after 45 minutes.
        (
            [1.5, 1.3, 1.25, 1.1, 1.0],
            r"30 minutes .* 3.0 times.*\n.* 25 minutes.* 2.5 times",
            [20, 45],
        ),
        ([1.5, 1.4, 1.3, 1.3, 1.3], "cannot be compared", [10, 20, 25, 45, 60]),
        ([1.1, 1.1, 1.3, 1.0, 1.0], "cannot be compared", [10, 20, 25, 45, 60]),
    ],
)
def test_the_time_of_the_single_site_is_interpolated_between_two_lengths_of_one_batch(
    losses, sentence, plotted_minutes, tmp_path, monkeypatch
):
    lengths = [100, 200, 250, 450, 600]
    trials = [{"batch_size": 64 if steps == 250 else 32, "steps": steps} for steps in lengths]
    plotted = []

    def run(function, *, library, trials=(), **options):
        if function is real_sites.train_sites:
            costs = {"site_bytes": 2e7, "training_percent": 97, "step_seconds": 1}
            return {"losses": [2, 1.2], "seconds": [300, 600], **costs}
        assert {(x["workers"], x["seed"]) for x in trials} == {(1, 1)}
        return [
            {
                "losses": [2, losses[lengths.index(x["steps"])]],
                "seconds": [60, 6 * x["steps"]],
                "best_step_seconds": 5,
            }
            for x in trials
        ]

    monkeypatch.setattr(four_sites, "TRIALS", trials)
    monkeypatch.setattr(four_sites, "isolated", run)
    monkeypatch.setattr(four_sites, "draw", lambda sites, rivals, *_: plotted.extend(rivals))
    monkeypatch.setattr(real_sites, "check_cores", lambda: None)
    text = four_sites.measure(folder=tmp_path)
    assert re.search(sentence, text)
    assert "| four sites | 24 | 1,980 | 0.009 | 1.200 | 10.0 |" in text
    assert text.count("| one site with all the data |") == 5
    assert [curve.minutes[-1] for curve in plotted] == plotted_minutes


def test_a_missing_python_is_named():
    with pytest.raises(Refused, match="--python python0 does not run"):
        site_settings.find_corpus("python0")


def test_the_manual_has_the_rates_of_the_recipe():
    assert link_rates.format_rates() in page.PAGE.read_text("utf-8")


def test_data_parallelism_has_all_of_the_recipe_that_is_not_about_communication():
    recipe = config_module.load(site_tuning.CONFIG).RECIPES[link_rates.RECIPE]
    baseline = site_settings.make_baseline_options({})
    of_the_exchange = {
        "period",
        "fragments",
        "delay",
        "merge",
        "compress",
        "outer_rate",
        "outer_momentum",
    }
    different = {name for name in recipe if baseline.get(name) != recipe[name]}
    assert different == of_the_exchange | {
        "algorithm",
        "warmup",
    }  # The warm-up is tuned for each side.


@pytest.mark.parametrize("module", [site_loss_gap, link_rates, real_sites, recipe_trials])
def test_the_examples_in_the_docstrings_hold(module):
    assert doctest.testmod(module).failed == 0


@pytest.mark.medium
@pytest.mark.parametrize(
    ("flag", "measured"),
    [
        ("--sites", lambda: site_settings.make_site_options(site_settings.FAST)),
        ("all_reduce", lambda: site_loss_gap.list_settings()[site_loss_gap.COMPRESSED]),
    ],
    ids=["sites", "data parallelism"],
)
def test_the_guide_has_the_options_of_the_benchmark(
    flag, measured, tmp_path, monkeypatch, standard_promotion
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "corpus.txt").write_text(str(list(range(5000))))
    guide = (four_sites.ROOT / "docs/sites/slow_links.md").read_text("utf-8").replace("\\\n", "")
    command = re.search(rf"(?m)^jaxdist train \S+ (--recipe one_bit .*{flag} .*)", guide)[1]
    words = re.sub(r"s3://|--workdir \S+", "", command).split()
    config = config_file.read(str(site_tuning.CONFIG), words)

    options = measured()
    for name in ("test_windows", "evaluate_every"):
        del options[name]
    assert {name: config.keywords[name] for name in options} == options


def test_the_guide_has_the_options_for_the_lowest_loss():
    guide = (four_sites.ROOT / "docs/sites/slow_links.md").read_text("utf-8")
    assert f"`{format_flags(site_settings.CLOSE)}`" in guide
