"""A step passes the modules of a state around `jax.jit` as flat leaves, which only changes its time."""

import contextlib
import gc
import sys
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from support.compilations import compilations

import jaxdist as jd

BATCH = np.ones((2, 2, 4), np.float32)
DEVICES = np.reshape(jax.devices()[:4], (2, 2))


class Scaled(nnx.Module):
    def __init__(self):
        self.layer = nnx.Linear(4, 4, use_bias=False, rngs=nnx.Rngs(0))
        self.shift = nnx.Param(jnp.zeros(()))
        self.scale = 1.0

    def __call__(self, x):
        return self.scale * self.layer(x) + self.shift


def loss(model, batch, key):
    for module in model.values() if isinstance(model, dict) else [model]:
        batch = module(batch)
    return jnp.mean(batch**2), {}


def start(model=None, optimizer=None, **options):
    """A trainer, and its state after a step."""
    trainer = jd.execute(jd.all_reduce(optimizer or optax.sgd(0.1)), loss, workers=2, **options)
    state = trainer.init(model or Scaled())
    state, _ = trainer.step(state, BATCH)
    return trainer, state


def find_module(state):
    nodes = jax.tree.leaves(state, lambda x: isinstance(x, Scaled))
    return next(x for x in nodes if isinstance(x, Scaled))


def assert_steps_as_without_flattening(trainer, state):
    expected = jax.tree.map(jnp.copy, state)
    for _ in range(3):
        expected, _ = trainer.compiled(expected, trainer.put_batch(BATCH))
        state, _ = trainer.step(state, BATCH)
        assert jax.tree.structure(state) == jax.tree.structure(expected)
        jax.tree.map(np.testing.assert_array_equal, state, expected)


@contextlib.contextmanager
def calls_into(package):
    """Gives a list that gets the name of each Python function of a package that this thread calls."""
    names = []

    def note(frame, event, argument):
        if event == "call" and frame.f_globals.get("__name__", "").startswith(package):
            names.append(frame.f_code.co_name)

    sys.setprofile(note)
    try:
        yield names
    finally:
        sys.setprofile(None)


def masked():
    return optax.masked(optax.sgd(0.1, 0.5), lambda p: jax.tree.map(lambda x: x.ndim > 0, p))


CASES = {
    "a module": lambda: start(optimizer=optax.sgd(0.1, 0.5)),
    "variables without an array": lambda: start(optimizer=masked()),
    "a frozen module": lambda: start({"a": Scaled(), "b": Scaled()}, frozen=["a"]),
    "several devices a worker": lambda: start(mesh=jax.sharding.Mesh(DEVICES, ("worker", "fsdp"))),
}


@pytest.mark.medium
@pytest.mark.parametrize("case", CASES)
def test_a_step_takes_the_modules_apart_only_once_and_gives_the_same_state(case):
    trainer, state = CASES[case]()
    with calls_into("flax") as calls_of_one_pass:
        jax.tree.map(lambda x: x, state)
    assert calls_of_one_pass, "the state has real modules"

    with compilations() as compiled, calls_into("flax") as calls:
        state, _ = trainer.step(state, BATCH)
    assert not compiled
    assert len(calls) < 2 * len(calls_of_one_pass)
    assert_steps_as_without_flattening(trainer, state)


CHANGES = {
    "an array": lambda model: model.shift.set_value(model.shift[...] + 1),
    "a static attribute": lambda model: setattr(model, "scale", 2.0),
    "a new attribute": lambda model: setattr(model.layer, "note", "mine"),
    "metadata": lambda model: model.shift.set_metadata(note="mine"),
    "an equal variable": lambda model: setattr(model, "shift", nnx.Param(model.shift[...], a=1)),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_in_place_reaches_the_next_step(change):
    trainer, state = start()
    CHANGES[change](find_module(state))
    assert_steps_as_without_flattening(trainer, state)


def test_a_trainer_keeps_no_array_of_a_state_that_the_user_has_dropped():
    trainer, state = start()
    arrays = [weakref.ref(x) for x in jax.tree.leaves(state)]
    del state
    gc.collect()
    assert not any(array() is not None for array in arrays), trainer


def test_a_step_under_jit_leaves_no_tracer_in_later_states():
    trainer, state = start()
    state, _ = jax.jit(trainer.step)(state, BATCH)
    assert_steps_as_without_flattening(trainer, state)
