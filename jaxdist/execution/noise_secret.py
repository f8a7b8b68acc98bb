"""Gives the noise of DP-FedAvg a secret outside of any program, which is cached and compared on a resume."""

import jax
from jax.core import Tracer

from jaxdist.algorithms.base import State
from jaxdist.algorithms.local_updates import privacy
from jaxdist.errors import Refused
from jaxdist.execution.sharding.placement import put_global
from jaxdist.processes import coordinator


def blank_secret(state: State) -> State:
    """An initial state as a program returns it."""
    shared = privacy.replace_secret(state.shared, lambda _: privacy.wrap_secret([0, 0]))
    return state._replace(shared=shared)


def fill_secret(state: State) -> State:
    """An initial state with a new secret, which is the same in all processes. All of them call this."""

    def make_key(blank: jax.Array) -> jax.Array:
        words = coordinator.broadcast_json("noise secret", privacy.draw_secret())
        key = privacy.wrap_secret(words)
        return key if isinstance(blank, Tracer) else put_global(key, blank.sharding)

    return state._replace(shared=privacy.replace_secret(state.shared, make_key))


def check_one_process(state: State) -> None:
    """Rejects a secret that each process has drawn for itself, in a program of the user."""
    if jax.process_count() > 1 and any(bound.has_secret for bound in privacy.bounds(state.shared)):
        raise Refused(
            "in a loop with jd.as_optax, each process would draw another secret for "
            "jd.privacy.gaussian_noise; write jd.execute(algorithm, loss_fn), which gives all the same"
        )
