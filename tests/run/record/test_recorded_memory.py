"""Sizes follow the memory of a device, and a resumed run keeps those with which it began."""

import re

import jax
import numpy as np
import optax
import pytest
from jax.sharding import Mesh
from support.second_runs import killed_at_first_save, make_experiment, make_task, squared_error

import jaxdist as jd
from jaxdist.execution.execute import build_trainer
from jaxdist.execution.private_gradient import LOOP_SCOPE
from jaxdist.run.record.run_folder import read_record
from jaxdist.worker import memory

GIB = 1 << 30


@pytest.fixture
def set_limit(monkeypatch):
    def set_limit(size):
        monkeypatch.setattr(jax.Device, "memory_stats", lambda _: {"bytes_limit": size})

    return set_limit


@pytest.mark.parametrize(
    ("workers", "options", "expected"),
    [(2, {}, 64), (8, {}, 16), (8, {"reproducible": True}, 64), (8, {"memory_bytes": 5 * GIB}, 5)],
)
def test_the_workers_of_a_device_share_its_memory(workers, options, expected, set_limit):
    set_limit(105 * GIB)
    mesh = Mesh(np.array(jax.devices()[:2]), ("worker",))
    assert jd.Execution(**options).choose_memory_bytes(mesh, workers) == expected * GIB


def test_a_size_that_is_no_integer_is_rejected():
    with pytest.raises(jd.Refused, match=r"memory_bytes=8000000000.0.*8 \* 2\*\*30"):
        jd.execute(jd.all_reduce(optax.sgd(0.1)), squared_error, memory_bytes=8e9)


def test_a_loss_outside_a_trainer_has_the_memory_of_the_first_device(set_limit):
    assert memory.get_bytes() == memory.DEFAULT_BYTES
    set_limit(60 * GIB)
    assert memory.get_bytes() == 32 * GIB


@pytest.mark.medium
@pytest.mark.parametrize(("later", "expected"), [(130, 32), (20, 16)])
def test_a_resumed_run_keeps_its_sizes_unless_the_device_is_smaller(
    later, expected, set_limit, tmp_path
):
    seen = []

    def loss_fn(w, x, key):
        seen.append(memory.get_bytes())
        return squared_error(w, x, key)

    experiment = make_experiment(task=make_task(loss_fn=loss_fn))
    set_limit(60 * GIB)
    with killed_at_first_save():
        jd.train(experiment, tmp_path, verbose=False)
    assert seen[-1] == 32 * GIB

    set_limit(later * GIB)
    assert jd.train(experiment, tmp_path, verbose=False).step == experiment.steps
    assert seen[-1] == expected * GIB
    assert read_record(tmp_path)["fields"]["execution.memory_bytes"] == expected * GIB


@pytest.mark.medium
@pytest.mark.parametrize(("gibibytes", "expected"), [(4, 1), (32, 8), (64, 16), (1024, 64)])
def test_the_microbatch_of_dp_sgd_follows_the_memory_of_an_accelerator(
    gibibytes, expected, monkeypatch
):
    mesh = Mesh(np.array(jax.devices()[:1]), ("worker",))
    monkeypatch.setattr(jax.Device, "platform", "gpu")
    trainer = build_trainer(
        jd.all_reduce(optax.sgd(0.1)),
        lambda w, x, key: (w.sum() * x.mean(), {}),
        workers=1,
        mesh=mesh,
        execution=jd.Execution(memory_bytes=gibibytes * GIB),
        clipping=(1.0, 64),
    )
    monkeypatch.undo()
    params = jax.ShapeDtypeStruct((135_000, 1000), np.float32)
    text = trainer.lower(params, np.ones((1, 64), np.float32)).as_text(debug_info=True)
    assert set(re.findall(rf"{LOOP_SCOPE}(\d+)", text)) == {str(expected)}
