"""Several processes judge changed options, choose the best step and lower the rate as one does."""

import numpy as np
import pytest
import runs

import jaxdist as jd

pytestmark = [pytest.mark.processes, pytest.mark.slow]

# Each step adds the rate to the weight, whose best value is 4.
CONFIG = """
import numpy as np, optax, jaxdist as jd
from jax.experimental import multihost_utils

def experiment(*, epochs: int = 1, slope: float = 1.0):
    multihost_utils.sync_global_devices("config")

    def measure(w, x):
        return {"error": abs(w - x)}

    valid = jd.tasks.evaluation.mean(measure, np.full(2, 4, np.float32), better="lower")
    test = jd.tasks.evaluation.mean(measure, np.zeros(2, np.float32))._replace(every=100)
    task = jd.tasks.Task(
        init=lambda key: np.zeros((), np.float32),
        loss_fn=lambda w, x: -slope * (w * x).mean(),
        stream=jd.data.Stream(np.array([0.5, 1.5], np.float32), [[0], [1]], batch_size=1, seed=0),
        evaluations={"valid": valid, "test": test},
    )
    return jd.Experiment(
        algorithm=jd.local_sgd(optax.inject_hyperparams(optax.sgd)(1.0), period=2),
        task=task, steps=6 * epochs, workers=2, evaluate_every=2, writers=(),
        keep=jd.checkpoint.Keep(best="valid/error"), plateau=jd.Plateau(patience=2, factor=0.5),
    )
"""


def test_a_second_launch_continues_the_plateau_and_names_a_harmful_option(tmp_path):
    config = tmp_path / "study.py"
    config.write_text(CONFIG)
    folder = tmp_path / "run"

    def launch(options, expected_code):
        code, out, err = runs.ended(runs.launch(str(config), folder, *options.split()))
        assert code == expected_code, err
        return out + err

    launch("", 0)
    assert "(--slope was 1.0 and is 2.0;" in launch("--epochs 2 --slope 2", 2)
    assert "valid/error 0.0000, test/error 4.0000" in launch("--epochs 2 --keep-newest 1", 0)
    np.testing.assert_array_equal(jd.load_history(folder)["learning_rate"], [1] * 8 + [0.5] * 4)
    assert jd.load_model(folder).params == 10
    assert jd.load_model(folder, step="best").params == 4
