"""The defaults of `configs/table.py` fit a regression with many correlated columns."""

import numpy as np
import pytest
from support.source_tree import ROOT

import jaxdist as jd
from jaxdist.run.config import config_file

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]


def train(folder, *words):
    random = np.random.default_rng(0)
    rows = random.normal(size=(300, 1)) + 0.3 * random.normal(size=(300, 26))
    header = ",".join("abcdefghijklmnopqrstuvwxyz")
    np.savetxt(folder / "a.csv", rows, "%.4f", ",", header=header, comments="")
    words = [
        "--file",
        str(folder / "a.csv"),
        "--label",
        "z",
        "--steps",
        "100",
        "--workers",
        "1",
        *words,
    ]
    config = config_file.read(str(ROOT / "configs/table.py"), words)
    return jd.train(config.experiment, folder / "run", verbose=False)


def test_the_defaults_fit_correlated_columns(tmp_path):
    assert train(tmp_path).last["test/r2"] > 0.85


def test_a_finite_loss_that_ends_far_above_its_start_is_a_divergence(tmp_path):
    with pytest.raises(FloatingPointError, match="step 100: the run has diverged"):
        train(tmp_path, "--learning-rate", "0.11", "--max-gradient-norm", "0")
    assert jd.load_results(tmp_path / "run")["diverged"].all()
