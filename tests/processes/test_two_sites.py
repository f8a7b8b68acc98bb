"""The config of docs/two_sites.md trains one model from two files."""

import json
import re

import jax
import numpy as np
import pytest
import runs
from sklearn.datasets import load_digits
from source_tree import ROOT

import jaxdist as jd

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_two_sites_end_with_one_model_that_knows_the_digits_of_both(tmp_path):
    config, (x, label) = tmp_path / "sites.py", load_digits(return_X_y=True)
    config.write_text(
        re.findall(r"```python\n(.*?)```", (ROOT / "docs/two_sites.md").read_text(), re.S)[0]
    )
    x, jobs = np.float32(x / 16), []
    for job, rows in enumerate([label < 5, label >= 5]):
        np.savez(tmp_path / f"{job}.npz", x=x[rows], label=np.int32(label[rows]))
        given = ["--job", str(job), "--file", str(tmp_path / f"{job}.npz")]
        given += ["--folder", str(tmp_path / "joint")]
        given += [
            "--round-seconds",
            "0.5",
            "--steps",
            "4000",
            "--workdir",
            str(tmp_path / str(job)),
        ]
        jobs.append(runs.start("train", str(config), *given))
    for process in jobs:
        code, _, err = runs.ended(process, seconds=400)
        assert code == 0, err
    first, second = (jd.load_model(tmp_path / job).params for job in "01")
    jax.tree.map(np.testing.assert_array_equal, first, second)
    # The model prefers the digits of the site that was faster, which depends on the load of the machine.
    # So it has to tell apart the five digits of each site. Without their updates it gets a fifth right.
    logits = np.asarray(jd.models.MLP((64, 10)).apply(first, x))
    for lowest in (0, 5):
        rows = (lowest <= label) & (label < lowest + 5)
        answers = lowest + logits[rows, lowest : lowest + 5].argmax(1)
        assert (answers == label[rows]).mean() > 0.8
    seen = json.loads(runs.ended(runs.start("status", str(tmp_path / "0"), "--json"))[1])
    assert [part["total_steps"] > 0 for part in seen["jobs"]["parts"]] == [True, True]
