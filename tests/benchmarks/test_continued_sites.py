"""The benchmark of continued pre-training gives pooled training its best rate, and survives its kill."""

import doctest
from pathlib import Path

import numpy as np
import pytest
from stand_ins.small_llama import MODEL, random_params, tokenizer

import jaxdist as jd
from benchmarks.cross_site import continued_sites
from benchmarks.cross_site.four_texts import get_file


def test_the_shares_are_those_of_the_best_rate_on_the_validation_texts(tmp_path, monkeypatch):
    def load_or_run(folder, run, **options):
        loss = {"evaluate": 3.0, "train_sites": 2.1}.get(folder.name)
        validation = 0.0
        if options.get("kinds") == continued_sites.TRAINED:
            validation, loss = {1e-3: (1.0, 2.0), 2e-3: (1.5, 1.0)}[options["learning_rate"]]
        elif loss is None:
            assert options["learning_rate"] == 1e-3
            loss = 3.5
        losses = {f"{kind} test": loss for kind in continued_sites.TESTED}
        losses |= {f"{kind} validation": validation for kind in continued_sites.TRAINED}
        return losses | {"message_bytes": 1e6}

    monkeypatch.setattr(continued_sites, "load_or_run", load_or_run)
    monkeypatch.setattr(continued_sites, "prepare", lambda folder: "")
    rows = continued_sites.measure(folder=tmp_path, pooled_rates=(2e-3, 1e-3)).splitlines()[2:7]
    assert [row.split()[-3] for row in rows] == ["0.0", "100.0", "90.0", "-50.0", "-50.0"]
    assert doctest.testmod(continued_sites).failed == 0


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.interop
def test_sites_learn_both_texts_although_one_is_killed(tmp_path, monkeypatch, standard_promotion):
    pytest.importorskip("transformers")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    model = str(tmp_path / "model")
    jd.models.save_pretrained(model, MODEL, random_params(MODEL), tokenizer())
    (tmp_path / "texts").mkdir()
    generator = np.random.default_rng(0)
    for kind, letters in zip(continued_sites.TESTED, ("ab", "cd", "ef"), strict=True):
        for split in ("train", "validation", "test"):
            text = "".join(generator.choice(list(letters), 2000))
            Path(get_file(tmp_path, kind, split)).write_text(text)

    before = continued_sites.evaluate(tmp_path, model=model, context=16)
    after = continued_sites.train_sites(tmp_path, model=model, context=16, batch_size=2, steps=300)
    for kind in continued_sites.TRAINED:
        assert after[f"{kind} test"] < 0.5 * before[f"{kind} test"]
