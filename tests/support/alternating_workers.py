"""A method by which half of the workers are idle at each step, in turn."""

import jax.numpy as jnp

import jaxdist as jd
from jaxdist import worker


def every_other():
    """Workers of one parity deliver at even steps, the others at odd ones; all add up what they get."""

    def active(state):
        return (worker.index() + state.step) % 2 == 0

    def update(grads, state, *, value, **_):
        local = {"x": state.local["x"] - 0.1 * grads, "total": state.local["total"] + value}
        return jd.State(state.step + 1, (), local)

    return jd.Algorithm(
        name="in turn",
        init=lambda p: jd.State(jnp.int32(0), (), worker.vary({"x": p, "total": jnp.zeros(())})),
        gradient_at=lambda state: state.local["x"],
        update=update,
        readout=lambda state: worker.mean(state.local["x"]),
        active=active,
    )
