"""The common part of all algorithms in which workers with stale copies push to one server."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.asynchronous.arrivals import (
    Book,
    arrives,
    init_record,
    record_arrivals,
    report,
    resize_record,
)
from jaxdist.algorithms.asynchronous.parameter_server import Server, ServerState
from jaxdist.algorithms.base import Algorithm, MeanReadout, Resize, State
from jaxdist.algorithms.resize_rules import average_workers, reshard
from jaxdist.errors import Refused
from jaxdist.simulation.clock import Clock
from jaxdist.type_aliases import Params


class ServedShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      server: the state of a replicated server. Empty if the server is sharded.
      book: the record of arrivals.
    """

    server: ServerState | tuple[()]
    book: Book


class ServedLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      copy: its copy of the parameters, at which its gradient is taken.
      unpushed: the sum of the gradients that were not pushed yet, like the parameters. Empty if every
        gradient is pushed immediately.
      server: its shard of the server. Empty if the server is replicated.
    """

    copy: Params
    unpushed: Params | tuple[()]
    server: ServerState | tuple[()]


def check_clock(name: str, clock: Any) -> None:
    """Rejects a value that is not a clock."""
    if not isinstance(clock, Clock):
        raise Refused(
            f"{name} needs a clock and was given {clock!r}; write for example "
            "clock=jd.clock.speeds([1.0, 1.0, 1.0, 0.25]), one speed for each worker"
        )


def server_algorithm(
    server: Server,
    clock: Clock,
    *,
    name: str,
    parts: int = 1,
    bound: int | None = None,
    push_every: int = 1,
    pull_every: int = 1,
    pushed: Callable[[Params, Params], tuple[Params, ...]] = lambda grads, copy: (grads,),
    pulled: Callable[..., Params] = lambda key, new, old: new,
    inner: optax.GradientTransformation | None = None,
) -> Algorithm:
    """An algorithm whose workers take gradients at stale copies, and push them to a server when they finish.

    Args:
      server: the parameter server.
      clock: how long each worker's gradients take.
      name: the name of the algorithm.
      parts: the number of pytrees in a push.
      bound: the number of gradients that a worker may be ahead of the slowest; None: no worker waits.
      push_every: the number of gradients that are summed into one push.
      pull_every: the number of gradients from one pull to the next.
      pushed: `pushed(gradients, copy)` -> the tuple of pytrees that a worker sends.
      pulled: `pulled(key, new, old)` -> the new copy of a worker, from the server's parameters and its old
        copy.
      inner: the optimizer, for `Algorithm.inner`.

    Returns:
      An `Algorithm`. shared: `ServedShared`. local: `ServedLocal`.

    Communication:
      That of `server`.

    Example:
      >>> import jaxdist as jd, optax
      >>> from jaxdist.algorithms.asynchronous.parameter_server import make_server
      >>> clock = jd.clock.constant(4)
      >>> server = make_server(optax.sgd(0.1), "replicated", workers=4)
      >>> server_algorithm(server, clock, name="mine").bytes_per_step(jnp.ones(5), 0)
      20

    References:
      Li et al., Scaling Distributed Machine Learning with the Parameter Server, OSDI 2014.
    """

    def init(params: Params) -> State:
        server_shared, server_local = server.init(params)
        unpushed = jax.tree.map(jnp.zeros_like, params) if push_every > 1 else ()
        local = ServedLocal(params, unpushed, server_local)
        return State(jnp.int32(0), ServedShared(server_shared, init_record(clock)), local)

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        record = state.shared.book
        copy = state.local.copy
        unpushed = state.local.unpushed

        tick, times = clock.tick(record.times, bound=bound, alive=worker.alive())
        pushes = times.counts % push_every == 0
        pull_at = jnp.where(times.counts % pull_every == 0, tick.begins, clock.size)
        turn, record = record_arrivals(record, tick, times, pushes=pushes, pull_at=pull_at)

        me = worker.index()
        if push_every > 1:
            grads = jax.tree.map(jnp.add, unpushed, grads)
            unpushed = jax.tree.map(
                lambda g: jnp.where(turn.pushes[me], jnp.zeros_like(g), g), grads
            )

        server_shared, server_local, new_copy = server.serve(
            state.shared.server, state.local.server, pushed(grads, copy), copy, turn
        )
        copy = pulled(jax.random.fold_in(key, me), new_copy, copy)
        local = ServedLocal(copy, unpushed, server_local)
        return State(state.step + 1, ServedShared(server_shared, record), local)

    def resize(state: State, fresh: State) -> State:
        old = state.local
        new = fresh.local
        # Pushes are sums of gradients, so the sum of `unpushed` over all workers is preserved.
        worker_ratio = len(state.shared.book.pulled) / len(fresh.shared.book.pulled)
        unpushed = average_workers(old.unpushed, new.unpushed)
        unpushed = jax.tree.map(lambda x: (x * worker_ratio).astype(x.dtype), unpushed)

        record = resize_record(clock, state.shared.book, fresh.shared.book)
        shared = state.shared._replace(book=record)
        local = new._replace(unpushed=unpushed, server=reshard(old.server, new.server))
        return State(state.step, shared, local)

    return Algorithm(
        name=name,
        init=init,
        gradient_at=lambda state: state.local.copy,
        update=update,
        readout=_make_readout(server),
        active=lambda state: arrives(clock, state.shared.book.times, bound=bound),
        bytes_per_step=lambda params, step: server.bytes_per_step(params, parts),
        report=lambda state: report(state.shared.book),
        resize=Resize(
            resize,
            "the server and simulated time are kept; every worker pulls, and takes over an equal part of the "
            "gradients that were not pushed yet",
        ),
        rooms=(ServedShared, ServedLocal),
        inner=inner,
    )


def _make_readout(server: Server) -> Callable[[State], Params]:
    def read(state: State) -> Params:
        return server.readout(state.shared.server, state.local.server, state.local.copy)

    term = server.term
    if term is None:
        return read
    return MeanReadout(read, lambda state: term(state.local.server, state.local.copy))
