"""The benchmark of LoRA at four sites tunes both sides alike, and its one launch equals the real sites."""

import doctest
from pathlib import Path

import numpy as np
import pytest
from stand_ins.small_llama import MODEL, random_params, tokenizer

import jaxdist as jd
from benchmarks.cross_site import four_texts, lora_in_one_launch, lora_sites
from jaxdist.run.config import config_module


@pytest.fixture
def options(tmp_path, monkeypatch, standard_promotion):
    """Writes a tiny model, and four texts with different letters."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    jd.models.save_pretrained(tmp_path / "model", MODEL, random_params(MODEL), tokenizer())
    (tmp_path / "texts").mkdir()
    generator = np.random.default_rng(0)
    for kind, letters in zip(four_texts.KINDS, ("ab", "cd", "ef", "gh"), strict=True):
        for split in ("train", "test"):
            text = "".join(generator.choice(list(letters), 2000))
            Path(four_texts.get_file(tmp_path, kind, split)).write_text(text)
    size = {"lora": 2, "context": 16, "batch_size": 1, "steps": 20, "learning_rate": 0.01}
    return {"model": str(tmp_path / "model"), "seed": 1, **size, **lora_sites.TESTING}


def test_the_best_settings_are_tested_with_new_seeds(tmp_path, monkeypatch):
    pooled, sites = lora_sites.CANDIDATES.values()
    assert len(pooled) == len(sites)

    def run_once(folder, function, options):
        is_best = any(side[-1].items() <= options.items() for side in (pooled, sites))
        if function is lora_sites.evaluate_pretrained:
            return {"losses": [3.0] * 5}
        if options["split"] == "validation":
            assert options["seed"] == 0
            return {"losses": [1.0 if is_best else 2.0]}
        assert is_best
        by_seed = {
            1: {"train_together": 2.0, "train_sites": 2.1, "train_alone": 2.5},
            2: {"train_together": 1.0, "train_sites": 1.6},
        }
        loss = by_seed[options["seed"]][function.__name__]
        return {"losses": [loss] * 5, "sites": [[3.2] * 5] * 4, "message_bytes": 1e6}

    monkeypatch.setattr(lora_sites, "run_once", run_once)
    monkeypatch.setattr(four_texts, "prepare", lambda folder: "")
    results = lora_sites.measure(folder=tmp_path, seeds=2)
    assert "**80.0 %** on average. Seed by seed, they reach 90.0 %, 70.0 %." in results
    rows = results.splitlines()[2:7]
    assert [row.split()[-3] for row in rows] == ["0.0", "100.0", "90.0", "50.0", "-20.0"]
    assert doctest.testmod(four_texts).failed == 0


def test_zero_seeds_are_rejected_before_the_tuning(tmp_path):
    with pytest.raises(jd.Refused, match="--seeds must be at least 1, not 0"):
        lora_sites.measure(folder=tmp_path, seeds=0)


def test_the_recipe_is_a_setting_that_the_benchmark_measures():
    best = "--learning-rate 0.002 --outer-rate 1.2 --outer-momentum 0.5"
    config = config_module.load(lora_sites.CONFIG)
    rate = config.choose_learning_rate(
        "fine_tuning", "adamw", jd.options.LoRA(lora=8), 576, is_new=False
    )
    (winner,) = (
        x for x in lora_sites.CANDIDATES[lora_sites.RECIPE] if lora_sites.format_flags(x) == best
    )
    measured = lora_sites.ALGORITHMS[lora_sites.RECIPE] | winner | {"lora": 8}
    assert config.RECIPES["fine_tuning"] | {"learning_rate": rate} == measured


@pytest.mark.slow
@pytest.mark.processes
def test_one_launch_gives_the_losses_of_real_sites(tmp_path, options):
    options |= {"algorithm": "diloco", "period": 10}
    launch = lora_in_one_launch.train_together(tmp_path, **options)
    sites = lora_sites.train_sites(tmp_path, **options)
    np.testing.assert_allclose(launch["losses"], sites["losses"], rtol=1e-4)


@pytest.mark.slow
def test_a_site_alone_is_the_best_on_its_own_text(tmp_path, options):
    losses = lora_in_one_launch.train_alone(tmp_path, algorithm="all_reduce", **options)["sites"]
    assert np.argmin(losses, axis=0)[:4].tolist() == [0, 1, 2, 3]
