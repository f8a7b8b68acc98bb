"""An outer momentum of 0 has no state, and the runs that have stored one keep working."""

import dataclasses
import json
from unittest import mock

import numpy as np
import optax
import pytest
from support.earlier_release import date_back

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.run.config import config_module

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

CONFIG = """
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def experiment(*, steps: int = 4, streaming: bool = False, workers: int = 2):
    options = jd.options.DiLoCo(period=2, outer_momentum=0.0)
    make = options.make_streaming_diloco if streaming else options.make_diloco
    x = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)
    task = jd.tasks.Task(
        init=lambda key: {"w": jnp.ones(3), "b": jnp.ones(())},
        loss_fn=lambda params, x: jnp.mean((x @ params["w"] + params["b"]) ** 2),
        stream=jd.data.Stream(x, jd.data.split.iid(16, workers, seed=0), batch_size=4, seed=0),
    )
    return jd.Experiment(
        algorithm=make(optax.adam(0.1)), task=task, steps=steps, workers=workers, writers=()
    )
"""


@pytest.fixture
def config(tmp_path):
    file = tmp_path / "config.py"
    file.write_text(CONFIG)
    return file


def has_momentum(folder, step):
    about = json.loads((folder / f"checkpoints/{step}/about/metadata").read_text())
    return any("trace" in name for name, *_ in about["leaves"])


def store_momentum():
    """Makes the outer optimizer as release 0.7.0 did."""
    outer = optax.sgd(jd.options.DiLoCo().outer_rate, momentum=0.0, nesterov=True)
    return mock.patch.object(jd.options.DiLoCo, "_make_outer", return_value=outer)


def assert_same_model(first, second):
    np.testing.assert_allclose(jd.load_model(first).params["w"], jd.load_model(second).params["w"])


def test_a_script_resumes_an_earlier_run_without_its_momentum(config, tmp_path):
    make = config_module.load(config).experiment
    with store_momentum():
        jd.train(make(), tmp_path / "old", verbose=False)
    assert has_momentum(tmp_path / "old", 4)
    date_back(tmp_path / "old")

    experiment = dataclasses.replace(make(), steps=8)
    jd.train(experiment, tmp_path / "old", verbose=False)
    jd.train(experiment, tmp_path / "new", verbose=False)
    assert not has_momentum(tmp_path / "old", 8)
    assert_same_model(tmp_path / "old", tmp_path / "new")


@pytest.mark.parametrize("flag", ["--no-streaming", "--streaming"])
def test_a_new_run_takes_all_but_the_momentum_from_an_earlier_one(flag, config, tmp_path, capsys):
    def train(name, *words):
        assert main(["train", str(config), flag, "--workdir", str(tmp_path / name), *words]) == 0

    with store_momentum():
        train("old")
    train("new", "--steps", "8", "--init-from", str(tmp_path / "old"))
    assert "the stored one was left out; from step 4" in capsys.readouterr().out

    train("whole", "--steps", "8")
    assert not has_momentum(tmp_path / "new", 8)
    assert_same_model(tmp_path / "new", tmp_path / "whole")
