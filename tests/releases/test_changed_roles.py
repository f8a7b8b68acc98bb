"""A stored run resumes after arrays have changed their role."""

import shutil
import tarfile
from pathlib import Path

import changed_roles
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.run.loop.training_loop import TrainingLoop

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("standard_promotion"),
    pytest.mark.filterwarnings("ignore:changed after step"),
]


@pytest.mark.parametrize(
    ("name", "change"),
    [
        pytest.param(
            "python_float",
            "scale changed from trained to the constant 0.5",
            marks=pytest.mark.interop,
        ),
        ("module_in_dict", "net/mean, net/var changed from trained to mutable"),
        ("tie_in_dict", "net/layers/1/kernel changed from trained to tied"),
        ("linen", "batch_stats/var changed from trained to mutable"),
    ],
)
@pytest.mark.essential
def test_a_run_of_an_earlier_release_resumes_and_says_how(name, change, tmp_path):
    if name == "python_float":
        pytest.importorskip("equinox")
    with tarfile.open(Path(__file__).with_name("changed_roles.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")

    def arrays(step):
        model = jd.load_model(tmp_path / name, step=step)
        return {tuple(path): np.asarray(x) for path, x in zip(model.names, model.data, strict=True)}

    before, lines = arrays(4), []
    changed_roles.train(name, tmp_path / name, 5, lines.append)
    assert any(change in line and line.endswith("were kept") for line in lines)
    np.testing.assert_equal(arrays(4), before)
    for path, x in arrays(5).items():
        moved = np.abs(x - before[path]).max()
        assert moved == 0 if path[-1] in ("mean", "var") else 0 < moved < 0.025


X = np.random.default_rng(0).normal(size=(2, 3)).astype(np.float32)
MOMENTUM = optax.sgd(0.1, momentum=0.9)
ALGORITHMS = {
    "all_reduce": jd.all_reduce,
    "zero": jd.sharded_all_reduce,
    "gossip": lambda x: jd.gossip(x, jd.topology.complete(2)),
    "diloco": lambda x: jd.diloco(x, optax.sgd(1.0), period=1),
}


def trained(folder, algorithm, steps, keep_newest=2, **roles):
    """Each array follows the same quadratic, so its mean over workers does not depend on the algorithm."""
    task = jd.tasks.Task(
        init=lambda key: {name: jnp.zeros(3) for name in "abc"},
        loss_fn=lambda model, x, key: (
            sum(jnp.sum((w - x[0]) ** 2) / 2 for w in model.values()),
            {},
        ),
        stream=jd.data.Stream(X, [[0], [1]], batch_size=1, seed=0),
        **roles,
    )
    experiment = jd.Experiment(
        algorithm=algorithm,
        task=task,
        steps=steps,
        workers=2,
        steps_per_call=1,
        writers=(),
        keep=jd.checkpoint.Keep(newest=keep_newest),
    )
    return jd.train(experiment, folder, resume="force", log=str).model


def assert_steps(model, **steps):
    for name, count in steps.items():
        w, velocity = np.zeros(3), np.zeros(3)
        for _ in range(count):
            velocity = 0.9 * velocity + w - X.mean(0)
            w = w - 0.1 * velocity
        np.testing.assert_allclose(model[name], w, atol=1e-6, err_msg=name)


@pytest.mark.parametrize(
    "name", [pytest.param("all_reduce", marks=pytest.mark.essential), *[*ALGORITHMS][1:]]
)
def test_other_selectors_keep_weights_and_momentum_also_after_a_crash(name, tmp_path, monkeypatch):
    algorithm = ALGORITHMS[name](MOMENTUM)
    trained(tmp_path, algorithm, 2, frozen="a")
    with pytest.raises(jd.Refused, match="has another tree"):
        trained(tmp_path, ALGORITHMS[name](optax.sgd(0.1)), 5, frozen="b")
    with monkeypatch.context() as patch:
        patch.setattr(TrainingLoop, "train", lambda self: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            trained(tmp_path, algorithm, 5, frozen="c")
    assert_steps(jd.load_model(tmp_path, step="newest").params, a=0, b=2, c=2)
    # The momentum of ZeRO is in shards, from which a personal array starts again.
    roles = {"frozen": "b", "personal": () if name == "zero" else "c"}
    assert_steps(trained(tmp_path, algorithm, 5, **roles), a=3, b=2, c=5)
    assert_steps(jd.load_model(tmp_path, step=2).params, a=0, b=2, c=2)
    assert_steps(trained(tmp_path, algorithm, 6, **roles), a=4, b=2, c=6)


@pytest.mark.essential
def test_an_array_whose_role_stays_keeps_its_momentum(tmp_path):
    algorithm = jd.all_reduce(MOMENTUM)
    trained(tmp_path, algorithm, 2, frozen="a")
    assert_steps(trained(tmp_path, algorithm, 4, frozen="b"), a=2, b=2, c=4)


@pytest.mark.essential
def test_a_run_that_falls_back_to_an_earlier_step_gets_the_frozen_arrays_of_that_step(tmp_path):
    algorithm = jd.all_reduce(MOMENTUM)
    for steps, frozen in [(2, "a"), (3, "b"), (4, "a")]:
        trained(tmp_path, algorithm, steps, keep_newest=3, frozen=frozen)
    for step in ("3", "4"):
        shutil.rmtree(tmp_path / "checkpoints" / step)
    assert jd.load_model(tmp_path, step="newest").step == 2
    assert_steps(trained(tmp_path, algorithm, 4, frozen="a"), a=0, b=4, c=4)


def test_a_retry_before_any_checkpoint_stores_its_own_frozen_arrays(tmp_path, monkeypatch):
    algorithm = jd.all_reduce(MOMENTUM)
    with monkeypatch.context() as patch:
        patch.setattr(TrainingLoop, "train", lambda self: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            trained(tmp_path, algorithm, 2, frozen="a")
    trained(tmp_path, algorithm, 2, frozen="b")
    assert_steps(jd.load_model(tmp_path).params, a=2, b=0, c=2)


def test_a_migration_names_the_bias_of_new_moments_and_a_dropped_ema(tmp_path):
    algorithm = jd.averaged(jd.all_reduce(optax.adam(0.1)), decay=0.5)
    trained(tmp_path, algorithm, 1, frozen="a")
    trained(tmp_path, algorithm, 2, frozen="b")
    message = (tmp_path / "model/until_1/migration.txt").read_text()
    assert "does not correct the bias" in message
    assert "The EMA of b was dropped" in message
