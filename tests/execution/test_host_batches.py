"""Steps on batches of NumPy arrays."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from support.compilations import compilations

import jaxdist as jd
from jaxdist.execution.sharding import placement

W = 2
BATCH = {"x": np.ones((W, 3), np.float32), "id": np.arange(W)}


def loss(params, batch, key):
    return jnp.mean(params[batch["id"]] * batch["x"]), {}


def started(devices):
    """A trainer, and its state after a step."""
    mesh = jax.make_mesh((devices,), ("worker",), devices=jax.devices()[-devices:])
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=W, mesh=mesh)
    return trainer, trainer.step(trainer.init(jnp.ones(W)), BATCH)[0]


def test_a_step_on_one_device_transfers_its_batch_with_the_call(monkeypatch):
    """By itself the transfer takes several times as long as a small step."""
    trainer, state = started(1)
    monkeypatch.setattr(jax, "device_put", None)
    with compilations() as compiled:
        state, metrics = trainer.step(state, BATCH)
    assert metrics["loss"].devices() == {jax.devices()[-1]}
    assert not compiled


@pytest.mark.parametrize("devices", [1, W])
def test_a_step_may_transfer_where_jax_rejects_unintended_transfers(devices):
    trainer, state = started(devices)
    with jax.transfer_guard("disallow"):
        trainer.step(state, BATCH)


def test_a_step_on_one_device_rejects_ids_that_32_bits_do_not_hold():
    trainer, state = started(1)
    with pytest.raises(jd.Refused, match=r"batch\['id'\] holds 8589934592, which JAX truncates"):
        trainer.step(state, {**BATCH, "id": np.array([0, 2**33])})


@pytest.mark.parametrize("first", [0, 4])
def test_a_process_with_a_share_of_a_worker_gives_each_device_its_examples(first):
    """The process has workers 2 and 3 of four, and four of their eight examples, two on each device."""
    batch = np.arange(4 * 8).reshape(4, 8)
    share = batch[2:, first : first + 4]
    rows = placement.Rows(axis=0, workers=4, held=(2, 3), examples=(first, first + 4, 8))
    for worker in rows.held:
        for example in (first, first + 2):
            index = np.s_[worker : worker + 1, example : example + 2]
            np.testing.assert_array_equal(share[placement._local_index(index, rows)], batch[index])
