"""Recipes for whoever writes an algorithm: it is held to the checks, and a fault in it has a name."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
import pytest

import jaxdist as jd


class Kept(NamedTuple):
    params: Any
    inner: Any


def halfway(inner, *, pull=0.5):
    """Every worker takes a step of its own, then goes a part of the way to the mean of all."""

    def init(params):
        return jd.State(jnp.int32(0), (), Kept(params, inner.init(params)))

    def update(grads, state, *, key, value, objective):
        updates, memory = inner.update(grads, state.local.inner, state.local.params)
        params = optax.apply_updates(state.local.params, updates)
        mean = jd.worker.mean(params)
        params = jax.tree.map(lambda x, m: x + pull * (m - x), params, mean)
        return jd.State(state.step + 1, (), Kept(params, memory))

    return jd.Algorithm(
        name="halfway",
        init=init,
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=lambda state: jd.worker.mean(state.local.params),
        bytes_per_step=lambda params, step: sum(x.nbytes for x in jax.tree.leaves(params)),
        rooms=(tuple, Kept),
    )


@pytest.mark.slow
def test_a_planted_fault_is_named(capsys):
    try:
        jd.testing.check(halfway(optax.sgd(0.1), pull=0.0))  # they meet, and nobody moves
    except jd.testing.LawBroken as broken:
        print(broken.law)

    assert capsys.readouterr().out == "workers communicate\n"
