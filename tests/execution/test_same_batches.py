"""The calls at which processes wait for each other to compare their batches."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.processes import equal_values


def measure(params, batch, key=None):
    return jnp.mean(params * batch)


@pytest.mark.parametrize(
    ("call", "metrics", "expected"),
    [
        ("step", "mean", [1, 2, 4, 8]),
        ("step", "workers", [1, 2]),
        ("put_batch", "mean", [1, 2, 4, 8]),
        ("evaluate", "workers", [1, 2, 4, 8]),
    ],
)
def test_the_processes_wait_at_ever_fewer_batches(call, metrics, expected, monkeypatch):
    algorithm = jd.local_sgd(optax.sgd(0.0), period=100)
    trainer = jd.execute(algorithm, measure, worker_axis="data", metrics=metrics)
    state = trainer.init(np.float32(1))
    compared = []
    monkeypatch.setattr(trainer._same_batches, "_has_peers", True)
    monkeypatch.setattr(equal_values, "check_close", lambda _, x, advice: compared.append(x[0]))

    for number in range(1, 10):
        batch = np.full(8, number, np.float32)
        if call == "step":
            state, _ = trainer.step(state, batch)
        elif call == "put_batch":
            trainer.put_batch(batch)
        else:
            trainer.evaluate(state, measure, batch)
    assert compared == expected


def test_the_sample_of_a_large_array_is_that_of_its_copy_on_the_host(monkeypatch):
    monkeypatch.setattr(equal_values, "MOST_COPIED_ELEMENTS", 10)
    x = np.arange(63, dtype=np.float32).reshape(7, 9)
    for array in (x, jnp.asarray(x)):
        np.testing.assert_array_equal(equal_values.take_sample(array).elements, np.arange(0, 63, 2))
