"""The error of a diverged run names a batch and a call, and both lead to the cause."""

import re
import runpy

import numpy as np
import pytest

import jaxdist as jd
from jaxdist.run.config import config_file
from jaxdist.run.entry.train_config import train_config

CONFIG = """
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def loss_fn(weight, batch, key):
    return jnp.mean(jnp.log(weight * batch)), {"weight": weight}


def experiment(save_every: int = 4) -> jd.Experiment:
    batches = np.arange(1, 49, dtype=np.float32).reshape(12, 4)
    batches[6, 3] = -5
    stream = jd.data.from_iterable(list(batches), workers=2)
    task = jd.tasks.Task(init=lambda key: jnp.float32(9), loss_fn=loss_fn, stream=stream)
    algorithm = jd.all_reduce(optax.sgd(1.0))
    return jd.Experiment(
        algorithm=algorithm, task=task, steps=12, workers=2, save_every=save_every, writers=()
    )
"""


def weight_after(steps):
    weight = 9.0
    for _ in range(steps):
        weight -= 1 / weight
    return weight


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "diverging.py"
    path.write_text(CONFIG)
    return path


@pytest.mark.medium
@pytest.mark.parametrize("save_every", [4, 100], ids=["from a checkpoint", "from the start"])
def test_the_batch_and_the_call_in_the_error_lead_to_the_cause(config, tmp_path, save_every):
    experiment = runpy.run_path(str(config))["experiment"](save_every)
    with pytest.raises(FloatingPointError, match="^step 7: worker 1") as error:
        jd.train(experiment, tmp_path / "run", verbose=False)
    row, index = re.search(r"row (\d+) of stream.batch\((\d+)\)", str(error.value)).groups()
    assert experiment.task.stream.batch(int(index))[int(row)].tolist() == [27, -5]
    assert f"jaxdist.replay('{tmp_path / 'run'}', experiment=experiment)" in str(error.value)

    messages = []
    replayed = jd.replay(tmp_path / "run", experiment=experiment, log=messages.append)

    assert (replayed.step, replayed.worker, replayed.batch.tolist()) == (7, 1, [27, -5])
    np.testing.assert_allclose(replayed.params, weight_after(6), 1e-6)
    assert messages[0] == f"repeating the steps {5 if save_every == 4 else 1} to 6"
    assert re.search(r"log\(-41.5\d\) gives nan at .*diverging.py:10", messages[-1])
    with pytest.raises(jd.Refused, match="experiment=experiment"):
        jd.replay(tmp_path / "run")


@pytest.mark.medium
def test_a_print_that_is_added_to_a_config_shows_only_the_failed_step(config, tmp_path, capsys):
    with pytest.raises(FloatingPointError, match=r"jaxdist.replay\('[^']*'\) in Python"):
        train_config(config_file.read(str(config), []), tmp_path / "run", log=lambda message: None)
    config.write_text(
        CONFIG.replace("    return jnp.mean", "    print(batch)\n    return jnp.mean")
    )
    capsys.readouterr()

    jd.replay(tmp_path / "run", log=lambda message: None)
    assert capsys.readouterr().out == "[27. -5.]\n"

    sound = jd.replay(tmp_path / "run", step=3, worker=0, log=lambda message: None)
    np.testing.assert_allclose(sound.gradient, 1 / weight_after(2), 1e-6)


@pytest.mark.medium
def test_a_sweep_names_the_arguments_and_a_replay_of_another_experiment_warns(config, tmp_path):
    experiment = runpy.run_path(str(config))["experiment"]
    messages = []
    jd.sweep(experiment, tmp_path / "sweep", values={"save_every": [100]}, log=messages.append)
    assert any("experiment=experiment(save_every=100))" in message for message in messages)

    folder = tmp_path / "sweep" / "save_every=100"
    with pytest.raises(jd.Refused, match=r"write experiment=experiment\(save_every=100\)"):
        jd.replay(folder, experiment=experiment)
    config.write_text(CONFIG.replace("-5", "5"))
    with pytest.warns(jd.ResultWarning, match="the run has diverged .* the replay has not"):
        jd.replay(folder, experiment=runpy.run_path(str(config))["experiment"]())
