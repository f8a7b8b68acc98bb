"""The config of docs/sites/two_sites.md trains one model from two files."""

import json
import re

import jax
import numpy as np
import pytest
import runs
from sklearn.datasets import load_digits
from support.source_tree import ROOT

import jaxdist as jd

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.mark.essential
def test_two_sites_end_with_one_model_that_knows_the_digits_of_both(tmp_path):
    config, (x, label) = tmp_path / "sites.py", load_digits(return_X_y=True)
    config.write_text(
        re.findall(r"```python\n(.*?)```", (ROOT / "docs/sites/two_sites.md").read_text(), re.S)[0]
    )
    x, jobs = np.float32(x / 16), []
    for job, rows in enumerate([label < 5, label >= 5]):
        np.savez(tmp_path / f"{job}.npz", x=x[rows], label=np.int32(label[rows]))
        given = ["--site", str(job), "--file", str(tmp_path / f"{job}.npz")]
        given += ["--folder", str(tmp_path / "joint"), "--steps", "800"]
        given += [
            "--workdir",
            str(tmp_path / str(job)),
        ]
        jobs.append(runs.start("train", str(config), *given))
    for process in jobs:
        code, _, err = runs.ended(process, seconds=400)
        assert code == 0, err
    first, second = (jd.load_model(tmp_path / job).params for job in "01")
    jax.tree.map(np.testing.assert_array_equal, first, second)
    assert (jd.models.MLP((64, 10)).apply(first, x).argmax(1) == label).mean() > 0.85
    seen = json.loads(runs.ended(runs.start("status", str(tmp_path / "0"), "--json"))[1])
    assert [part["total_steps"] > 0 for part in seen["jobs"]["parts"]] == [True, True]
