"""Compiled for TPUs, jaxdist's steps need no more than the same steps in plain JAX."""

import doctest

import jax
import numpy as np
import optax
import pytest
from support.compilers import require_devices

from benchmarks.accelerators import compiled
from jaxdist.errors import Refused


@pytest.mark.slow
@pytest.mark.parametrize("name", compiled.JOBS)
def test_a_baseline_step_equals_that_of_jaxdist(name, standard_promotion, monkeypatch):
    # Adam would take the same step along twice the gradient.
    monkeypatch.setattr(compiled, "RULE", optax.sgd(0.5, momentum=0.9))
    monkeypatch.setattr(compiled, "EXAMPLES", 1)
    trainer, given = compiled.training("cpu:8", name, size="tiny")
    draw = np.random.default_rng(0)
    start = jax.tree.map(lambda x: np.float32(draw.normal(0, 0.02, x.shape)), given.params)
    shape = compiled.find_batch_shape(trainer, name, given)

    lowered = compiled.JOBS[name].by_hand(given)
    by_hand, like = lowered.compile(), lowered.args_info[0]
    params = jax.tree.map(lambda x, info: np.broadcast_to(x, info.shape), start, like[0])
    rest = jax.tree.map(lambda info: np.zeros(info.shape, info.dtype), like[1:])
    inputs = jax.tree.map(jax.device_put, (params, *rest), by_hand.input_shardings[0])
    state = trainer.init(start)
    for _ in range(2):  # after the first, the workers of gossip differ
        tokens = draw.integers(0, 1024, shape).astype(np.int32)
        state, _ = trainer.step(state, tokens)
        batch = jax.device_put(tokens.reshape(like[2].shape), by_hand.input_shardings[0][2])
        params, memory, _ = by_hand(*inputs[:2], batch, *inputs[3:])
        inputs = (params, memory, batch, *inputs[3:])

    # Those of each worker, also where all have the same.
    trees = jax.device_get((trainer.gradient_at(state), params, start))
    for ours, theirs, before in zip(*map(jax.tree.leaves, trees), strict=True):
        assert np.linalg.norm(ours - theirs) < 0.03 * np.linalg.norm(ours - before)


@pytest.mark.slow
@pytest.mark.tpu
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("name", "size"), [("diloco", "tiny"), ("sharded_all_reduce", "1B")])
def test_a_step_costs_no_more_than_the_baseline(name, size):
    require_devices("v5e:2x2")
    ours, theirs = compiled.compared("v5e:2x2", name, size=size)
    assert sum(theirs.sent.values())
    assert theirs.cycles
    assert max(compiled.excess(ours, theirs).values()) < compiled.WORSE


def test_a_job_that_fails_does_not_lose_the_others(monkeypatch):
    cost = compiled.Cost(2 * 10**9, {"f32": 10**9}, 0, 0, 10**12)

    def compared(target, name, *, layers):
        if name == "fsdp":
            raise Refused("XLA aborted")
        return cost._replace(peak=3 * 10**9), cost

    monkeypatch.setattr(compiled, "compared", compared)
    lines = compiled.measure(targets=("h100:8",), jobs=("fsdp", "gossip")).splitlines()
    assert lines[-2:] == [
        "| fsdp | h100:8 | failed: XLA aborted |  |  |  |",
        "| gossip | h100:8 | 1.00 TFLOP | **2.00 GB (+50 %)** | f32 1.00 GB |  |",
    ]
    with pytest.raises(Refused, match="XLA aborted"):
        compiled.measure(targets=("h100:8",), jobs=("fsdp",))


def test_the_doctests_pass():
    assert doctest.testmod(compiled).failed == 0
