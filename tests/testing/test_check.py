"""jd.testing.check: every check can fail, by its name and with its cure."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist import worker
from jaxdist.testing import laws

OPTIMIZER = optax.sgd(0.1, momentum=0.9)


def with_update(change):
    """All-reduce, whose gradients are changed before they are averaged."""
    good = jd.all_reduce(OPTIMIZER)

    def update(grads, state, **rest):
        return good.update(change(grads), state, **rest)

    return good._replace(update=update)


def scaled_by_a_number_in_python():
    traces = []

    def change(grads):
        traces.append(1)
        return jax.tree.map(lambda g: g / len(traces), grads)

    return with_update(change)


def without_the_first():
    def change(grads):
        return jax.tree.map(lambda g: jnp.where(worker.index() == 0, jnp.zeros_like(g), g), grads)

    return with_update(change)


class Counted(NamedTuple):
    """The shared room of another method, and the number of steps."""

    rest: Any
    steps: Any


def with_weak_types():
    """What it counts begins as a Python number, and becomes an array by the first step."""
    good = jd.all_reduce(OPTIMIZER)

    def init(params):
        state = good.init(params)
        return state._replace(shared=Counted(state.shared, jnp.asarray(0.0)))

    def inside(state):
        return state._replace(shared=state.shared.rest)

    def update(grads, state, **rest):
        new = good.update(grads, inside(state), **rest)
        return new._replace(shared=Counted(new.shared, state.shared.steps + jnp.float32(1)))

    return good._replace(
        init=init,
        update=update,
        gradient_at=lambda state: good.gradient_at(inside(state)),
        readout=lambda state: good.readout(inside(state)),
        rooms=None,
    )


def sharing_what_is_its_own():
    good = jd.all_reduce(OPTIMIZER)

    def update(grads, state, **rest):
        new = good.update(grads, state, **rest)
        different = jax.tree.map(lambda x: x + worker.index().astype(x.dtype), new.shared)
        return new._replace(shared=different)

    return good._replace(update=update)


FAULTS = {
    "accepted by jd.execute": (sharing_what_is_its_own, "shared"),
    "numbers stay finite": (lambda: jd.all_reduce(optax.sgd(1e9)), "smaller learning rate"),
    "one compile": (with_weak_types, "compiled to 2 programs, expected 1"),
    "same answer on any layout": (scaled_by_a_number_in_python, "keeps state in Python"),
    "workers communicate": (lambda: jd.local_sgd(OPTIMIZER, period=100), r"write jd.testing.check"),
    "every gradient counts": (
        without_the_first,
        "data of worker 0 does not change the readout; .* 3 of 4 workers",
    ),
    "declared bytes": (
        lambda: jd.all_reduce(OPTIMIZER)._replace(bytes_per_step=lambda params, step: 40),
        "is 40, and in the lowered program a worker sends 36 bytes",
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("check", FAULTS)
def test_a_planted_fault_fails_the_check_of_its_name(check):
    make, cure = FAULTS[check]
    with pytest.raises(jd.testing.LawBroken, match=f"^{check}: (.|\n)*{cure}") as broken:
        jd.testing.check(make(), workers=4)
    assert broken.value.law == check


# The example of `check` and the recipe do as much by default.
@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [
        jd.gossip(OPTIMIZER, jd.topology.one_peer_exponential(8)),
        jd.sign_majority(optax.sgd(0.1)),
        jd.streaming_diloco(OPTIMIZER, optax.sgd(0.7), period=4, fragments=2),
    ],
    ids=lambda algorithm: algorithm.name,
)
def test_methods_of_all_kinds_pass_the_conformance_checks(algorithm):
    report = jd.testing.check(algorithm)
    assert [held.law for held in report.laws] == [
        "accepted by jd.execute", "numbers stay finite", "stable state", "one compile",
        "same answer on any layout", "every gradient counts", "workers communicate",
        "declared bytes", "restored state continues identically",
    ]  # fmt: skip


@pytest.mark.parametrize("number", [1e-3, np.nan, np.inf])
def test_another_number_on_a_layout_is_detected_with_its_step(number):
    runs = {1: np.zeros((5, 2)), 2: np.zeros((5, 2)), 8: np.zeros((5, 2))}
    laws.same_on_any_layout(runs, tolerance=1e-10)
    runs[2][3, 1] = number
    with pytest.raises(jd.testing.LawBroken, match=r"on 2 devices .* on 1, first after 3 steps"):
        laws.same_on_any_layout(runs, tolerance=1e-10)


def test_a_state_of_another_type_is_no_stable_state():
    state = jd.State(jnp.int32(0), jnp.zeros(3), ())
    before = laws.types_of(state)
    laws.stable_state(before, state)
    with pytest.raises(jd.testing.LawBroken, match="stable state: .*expected the same: cast"):
        laws.stable_state(before, state._replace(shared=jnp.zeros(3, jnp.bfloat16)))


def test_state_that_a_checkpoint_loses_is_detected():
    def loss(x, batch, key):
        return jnp.sum((x - batch) ** 2), {}

    trainer = jd.execute(jd.all_reduce(OPTIMIZER), loss, workers=4)
    batches = [np.full((4, 3), t + 1, np.float32) for t in range(4)]
    for through, whole in ((lambda x: jax.tree.map(jnp.copy, x), True), (forgetful, False)):
        state = trainer.init(jnp.zeros(3))
        state, _ = trainer.step(state, batches[0])
        if whole:
            laws.resumes_identically(trainer, state, batches, through=through)
            continue
        with pytest.raises(
            jd.testing.LawBroken, match="restored state continues identically: .*differs"
        ):
            laws.resumes_identically(trainer, state, batches, through=through)


def forgetful(state):
    """All but the momentum."""
    copied = jax.tree.map(jnp.copy, state)
    forgotten = jax.tree.map(jnp.zeros_like, copied.shared.inner)
    return copied._replace(shared=copied.shared._replace(inner=forgotten))


def test_more_workers_than_devices_are_rejected():
    with pytest.raises(jd.Refused, match=r"16 and there are 8 devices: .*jax_num_cpu_devices', 16"):
        jd.testing.check(jd.all_reduce(OPTIMIZER), workers=16)
