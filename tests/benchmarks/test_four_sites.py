"""The comparison of four sites with data parallelism is fair, resumes, and runs the guide's command."""

import doctest
import functools
import json
import re

import numpy as np
import pytest

from benchmarks.cross_site import four_sites, site_tuning
from benchmarks.harness import provenance
from jaxdist.run.config import config_file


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


def test_runs_of_the_same_new_seed_are_compared_and_none_is_repeated(tmp_path, monkeypatch):
    seeds = []

    def train(*, seed, held_out, **options):
        assert held_out == "test"
        seeds.append(seed)
        return {"losses": [seed], "parameters": 1000}

    def sites(function, *, seed, **options):
        seeds.append(seed)
        costs = {"seconds": [90], "site_bytes": 1e5, "training_percent": 97, "step_seconds": 1}
        return {"losses": [seed + 0.04], **costs}

    monkeypatch.setattr(four_sites, "train", train)
    monkeypatch.setattr(four_sites, "isolated", sites)
    for _ in range(2):
        text = four_sites.table(four_sites.compare(site_tuning.SMALL, range(1, 3), 40, tmp_path))
    assert seeds == [1, 1, 1, 1, 2, 2]
    assert "| 4.0, 2.0 | 0.1 | 144 | 97.0 | 1.5 |" in text  # A ring moves 1,200 x 12 x 1,000 bytes.
    assert doctest.testmod(four_sites).failed == 0

    monkeypatch.setattr(four_sites, "draw", lambda *_: None)
    text = four_sites.measure(small_seeds=0, large_seeds=1, first_seed=3, folder=tmp_path)
    assert seeds[6:] == [3, 3]
    assert "| four sites | 1 |" in text


@pytest.mark.medium
def test_the_guide_has_the_options_of_the_benchmark(tmp_path, monkeypatch, standard_promotion):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "corpus.txt").write_text(str(list(range(5000))))
    guide = (four_sites.ROOT / "docs/sites/slow_links.md").read_text("utf-8").replace("\\\n", "")
    command = re.search(r"(?m)^jaxdist train \S+ (--recipe pre_training .*)", guide)[1]
    words = re.sub(r"s3://|--workdir \S+", "", command).split()
    config = config_file.read(str(site_tuning.CONFIG), words)

    _, measured = four_sites.settings(four_sites.LARGE)
    for name in ("test_windows", "evaluate_every", "save_every"):
        del measured[name]
    rates = config.experiment.schedules["learning_rate"](np.arange(measured["steps"]))
    assert rates.max() == pytest.approx(measured.pop("learning_rate"))
    assert {name: config.keywords[name] for name in measured} == measured
