"""Runs from before loss scaling and exact targets stay complete, and resume with both."""

import tarfile
from pathlib import Path

import half_precision
import numpy as np
import pytest
from cases import sample

import jaxdist as jd


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(half_precision.DTYPES, ["kept"]))
def test_a_run_in_half_precision_resumes(name, tmp_path, standard_promotion):
    with tarfile.open(Path(__file__).with_name("half_precision.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    folder = tmp_path / name
    stored = [*map(np.asarray, jd.load_model(folder).data)]
    assert half_precision.train(name, folder, steps=4).finished

    history = half_precision.train(name, folder, steps=8).history
    assert history["loss"].iloc[-1] < history["loss"].iloc[3]
    assert ("loss_scale" in history) == (name != "bfloat16")
    np.testing.assert_equal([*map(np.asarray, jd.load_model(folder, step=4).data)], stored)
