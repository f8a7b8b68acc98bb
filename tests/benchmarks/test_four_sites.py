"""The comparison of four sites with data parallelism is fair, resumes, and runs the guide's command."""

import doctest
import functools
import json
import re

import pytest

from benchmarks.cross_site import four_sites, link_rates, real_sites, recipe_trials, site_tuning
from benchmarks.harness import page, provenance
from jaxdist.run.config import config_file, config_module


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
        return {"losses": [seed + (0.06 if recipe else 0)] * 5, "parameters": 100_000}

    def sites(function, *, seed, **options):
        seeds.append(seed)
        costs = {
            "seconds": [2400] * 5,
            "site_bytes": 2e7,
            "training_percent": 97,
            "step_seconds": 1,
        }
        return {"losses": [seed + 0.04] * 5, **costs}

    monkeypatch.setattr(four_sites, "train", train)
    monkeypatch.setattr(four_sites, "isolated", sites)
    monkeypatch.setattr(four_sites, "draw", lambda *_: None)
    four_sites.measure(seeds=1, small=True, folder=tmp_path)
    assert seeds == [1] * 5

    text = four_sites.measure(small=True, folder=tmp_path)
    assert seeds[5:] == [2, 3] * 4
    assert "| four sites in one launch | 3 | 2.060 (1.060–3.060) | 3.0 |" in text
    assert "| four real sites | 1 | 1.040 | 4.0 | 20 | 40 | measured |" in text
    # A site moves 1.2 MB in each of 1,200 steps, and the link carries the 19.2 Mbit that all four send.
    assert "| 2.000 (1.000–3.000) |  | 1,440 | 38 | computed |" in text


def test_the_manual_has_the_rates_of_the_recipe():
    assert link_rates.format_rates() in page.PAGE.read_text("utf-8")


def test_data_parallelism_has_all_of_the_recipe_that_is_not_about_communication():
    recipe = config_module.load(site_tuning.CONFIG).RECIPES[four_sites.RECIPE]
    baseline = four_sites.list_settings(four_sites.LARGE)[four_sites.BASELINE]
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


@pytest.mark.parametrize("module", [four_sites, link_rates, real_sites, recipe_trials])
def test_the_examples_in_the_docstrings_hold(module):
    assert doctest.testmod(module).failed == 0


@pytest.mark.medium
@pytest.mark.parametrize(
    ("row", "flag"), [(four_sites.SIMULATED, "--sites"), (four_sites.COMPRESSED, "all_reduce")]
)
def test_the_guide_has_the_options_of_the_benchmark(
    row, flag, tmp_path, monkeypatch, standard_promotion
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "corpus.txt").write_text(str(list(range(5000))))
    guide = (four_sites.ROOT / "docs/sites/slow_links.md").read_text("utf-8").replace("\\\n", "")
    command = re.search(rf"(?m)^jaxdist train \S+ (--recipe one_bit .*{flag} .*)", guide)[1]
    words = re.sub(r"s3://|--workdir \S+", "", command).split()
    config = config_file.read(str(site_tuning.CONFIG), words)

    measured = four_sites.list_settings(four_sites.LARGE)[row]
    for name in ("test_windows", "evaluate_every"):
        del measured[name]
    assert {name: config.keywords[name] for name in measured} == measured
