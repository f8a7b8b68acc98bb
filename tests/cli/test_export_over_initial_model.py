"""An export does not replace the model that its run has started from, unless it is told to."""

import numpy as np
import pytest
from support.second_runs import make_experiment, make_task

import jaxdist as jd
from jaxdist.cli import main


@pytest.mark.medium
@pytest.mark.usefixtures("standard_promotion")
def test_the_initial_model_is_replaced_only_with_overwrite(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    jd.train(make_experiment(), "first")
    assert main.main(["export", "first", "--to", "base"]) == 0
    initial = jd.load_model("base").params
    tuned = jd.train(make_experiment(task=make_task()._replace(init=lambda key: initial)), "second")

    assert main.main(["export", "second", "--to", str(tmp_path / "base")]) == 2
    assert "write --overwrite" in capsys.readouterr().err
    np.testing.assert_array_equal(jd.load_model("base").params, initial)
    for run, code in (("first", 0), ("first", 0), ("second", 2)):
        assert main.main(["export", run, "--to", "base.safetensors"]) == code
    assert main.main(["export", "second", "--to", "a", "--to", "b"]) == 2
    assert main.main(["export", "second", "--to", "base", "--overwrite"]) == 0
    np.testing.assert_array_equal(jd.load_model("base").params, tuned.model)
