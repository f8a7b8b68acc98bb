"""A run that diverges at its first step has no metrics, and every report still lists it."""

import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.cli import main

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]


def make_experiment(shift=0.0, seed=0):
    x = np.arange(1, 17, dtype=np.float32)
    valid = jd.tasks.evaluation.mean(lambda w, x: {"loss": (w - x) ** 2}, x, better="lower")
    task = jd.tasks.Task(
        init=lambda key: np.float32(0),
        loss_fn=lambda w, x: ((w - (x + shift) ** 0.5) ** 2).mean(),
        stream=jd.data.Stream(x, [np.arange(16)], batch_size=4, seed=seed),
        evaluations={"valid": valid},
    )
    algorithm = jd.all_reduce(optax.sgd(0.1))
    return jd.Experiment(
        algorithm=algorithm, task=task, steps=4, workers=1, seed=seed, evaluate_every=2, writers=()
    )


@pytest.fixture
def folders(tmp_path):
    jd.train(make_experiment(), tmp_path / "good", verbose=False)
    with pytest.raises(FloatingPointError):
        jd.train(make_experiment(-100.0), tmp_path / "bad", verbose=False)
    return [str(tmp_path / "good"), str(tmp_path / "bad")]


def test_the_frames_and_the_table_list_it(folders):
    results = jd.load_results(folders).set_index("state")
    assert results["step"].to_dict() == {"finished": 4, "diverged": 0}
    assert results["valid/loss"].isna().to_dict() == {"finished": False, "diverged": True}
    assert jd.load_history(folders)["step"].tolist() == [1, 2, 3, 4, 0]
    assert jd.load_results(folders[1])["diverged"].tolist() == [True]
    comparison = jd.compare(folders, verbose=False)
    assert any("diverged" in note for note in comparison.notes)


@pytest.mark.slow
@pytest.mark.parametrize("has_good_run", [True, False])
def test_each_output_of_the_command_is_written(has_good_run, folders, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if not has_good_run:
        folders[0] = "worse"
        with pytest.raises(FloatingPointError):
            jd.train(make_experiment(-200.0), "worse", verbose=False)

    assert main.main(["compare", *folders]) == 0
    assert "bad" in (tmp_path / "report.md").read_text()
    for file in ("paper.png", "paper.csv", "paper.tex"):
        assert main.main(["compare", *folders, "--to", file]) == 0
        assert (tmp_path / file).stat().st_size


@pytest.mark.slow
def test_a_sweep_shows_the_setting(tmp_path):
    result = jd.sweep(make_experiment, tmp_path, values={"shift": [0.0, -100.0]}, seeds=2)
    assert result.results.groupby("shift")["diverged"].sum().to_dict() == {-100: 2, 0: 0}
    assert "shift=-100" in result.table
    assert "-100" in str(jd.compare(result, verbose=False))
