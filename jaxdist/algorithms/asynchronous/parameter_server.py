"""A parameter server inside one XLA program, which applies pushes one after another in order of arrival.

The order of arrival comes from a clock, which all workers compute identically, so it needs no messages. The
server is either replicated on every device, which then receives every push, or sharded over the workers. In
the latter case pushes are sent by all-to-all, and every worker applies them to its shard of the parameters.

Li et al., Scaling Distributed Machine Learning with the Parameter Server, OSDI 2014.
"""

from collections.abc import Callable
from functools import partial
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.base import apply, size_bytes
from jaxdist.algorithms.optax_tools.elementwise import check_elementwise
from jaxdist.algorithms.optax_tools.schedule_counts import map_counts
from jaxdist.communication.reduction.shards import join, own_row, split
from jaxdist.simulation import faults
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_choice
from jaxdist.worker import buckets
from jaxdist.worker.precision import upcast
from jaxdist.worker.shapes import cached_eval_shape

Placement = Literal["replicated", "sharded"]


class Turn(NamedTuple):
    """The server's work in one step, known to all workers.

    Attributes:
      order: int32 [W], the workers in order of arrival; idle ones come last.
      arrivals: int32 (), the number of workers that arrive.
      pushes: bool [W], which workers push when they arrive.
      pull_at: int32 [W], the index of the arrival after which each worker pulls; W: it does not pull.
    """

    order: jax.Array
    arrivals: jax.Array
    pushes: jax.Array
    pull_at: jax.Array


class ServerState(NamedTuple):
    """The state of a replicated server, or one worker's shard of it.

    Attributes:
      params: like the parameters; for a shard, one array `[size / W]` for each dtype.
      inner: the state of the optax optimizer.
    """

    params: PyTree
    inner: PyTree


class Server(NamedTuple):
    """A replicated or sharded parameter server.

    Attributes:
      init: parameters -> shared state, local state; one of them is a `ServerState`, the other is empty.
      serve: `serve(shared, local, pushed, copy, turn)` -> shared, local, and this worker's copy after
        its pull. `pushed` is a tuple of pytrees like the parameters.
      readout: shared, local, copy -> the server's parameters.
      bytes_per_step: parameters, number of pytrees in a push -> the bytes that one worker sends in a step.
      term: local, copy -> this worker's term of the readout as a mean over all workers (`MeanReadout`). None
        means all workers share the readout.
    """

    init: Callable[[Params], tuple[PyTree, PyTree]]
    serve: Callable[..., tuple[PyTree, PyTree, Params]]
    readout: Callable[[PyTree, PyTree, Params], Params]
    bytes_per_step: Callable[[Params, int], int]
    term: Callable[[PyTree, Params], Params] | None = None


def make_server(
    inner: optax.GradientTransformation,
    placement: Placement,
    *,
    workers: int,
    gradient: Callable[..., PyTree] = lambda x, g: g,
) -> Server:
    """A server that runs `inner` once for every push.

    Args:
      inner: the optax optimizer; it has to be elementwise if the server is sharded.
      placement: `"replicated"`, or `"sharded"`: every worker holds 1/W of the server.
      workers: the number of workers.
      gradient: `gradient(x, *pushed)` -> the gradient for `inner`, with x the server's parameters when the
        push arrives; elementwise.

    Raises:
      Refused: the placement is unknown, or the server is sharded and `inner` is not elementwise.
    """
    check_choice("server", placement, Placement)
    if placement == "replicated":
        return _make_replicated_server(inner, gradient)
    check = partial(
        check_elementwise, inner, where="a sharded server", instead="server='replicated'"
    )
    check()
    return _make_sharded_server(inner, gradient, workers, check)


def _make_replicated_server(
    inner: optax.GradientTransformation,
    gradient: Callable[..., PyTree],
) -> Server:
    def serve(
        shared: PyTree, local: PyTree, pushed: tuple[Params, ...], copy: Params, turn: Turn
    ) -> tuple[PyTree, PyTree, Params]:
        buffers, unpack = buckets.pack(pushed)
        all_pushes = worker.all_gather(buffers)
        me = worker.index()

        def pull(pulls: jax.Array, x: Params, copy: Params) -> Params:
            return jax.tree.map(lambda new, old: jnp.where(pulls[me], new, old), x, copy)

        def step(server: ServerState, i: jax.Array) -> ServerState:
            push = unpack(_take_row(all_pushes, i))
            return _apply_push(inner, gradient, server, push)

        shared, copy = _process_arrivals(turn, step, pull, shared, worker.vary(copy))
        return shared, local, copy

    return Server(
        init=lambda params: (ServerState(params, inner.init(params)), ()),
        serve=serve,
        readout=lambda shared, local, copy: shared.params,
        bytes_per_step=lambda params, parts: parts * size_bytes(params),
    )


def _make_sharded_server(
    inner: optax.GradientTransformation,
    gradient: Callable[..., PyTree],
    workers: int,
    check: Callable[..., None],
) -> Server:
    def init(params: Params) -> tuple[PyTree, ServerState]:
        own_shards = [own_row(rows) for rows in split(params, workers)]
        dtypes = [x.dtype for x in own_shards]
        shard_indices = [dtypes.index(x.dtype) for x in jax.tree.leaves(params)]
        check(params, own_shards, shard_indices=shard_indices)
        return (), worker.vary(ServerState(own_shards, inner.init(own_shards)))

    def serve(
        shared: PyTree, local: PyTree, pushed: tuple[Params, ...], copy: Params, turn: Turn
    ) -> tuple[PyTree, PyTree, Params]:
        faults.refuse_away(
            "each shard of the server is on one worker only", 'write server="replicated"'
        )
        # Row i of each array is what worker i pushes to this worker's shard.
        all_pushes = [worker.all_to_all(split(tree, workers)) for tree in pushed]

        def pull(pulls: jax.Array, x: PyTree, copies: PyTree) -> PyTree:
            return jax.tree.map(
                lambda new, old: jnp.where(pulls[:, None], new[None], old), x, copies
            )

        def step(server: ServerState, i: jax.Array) -> ServerState:
            push = _take_row(all_pushes, i)
            return worker.vary(_apply_push(inner, gradient, server, push))

        copies = worker.vary([jnp.zeros_like(rows) for rows in all_pushes[0]])
        local, copies = _process_arrivals(turn, step, pull, local, copies)

        pulled = join(worker.all_to_all(copies), copy)
        pulls = turn.pull_at[worker.index()] < workers
        copy = jax.tree.map(lambda new, old: jnp.where(pulls, new, old), pulled, copy)
        return shared, local, copy

    def bytes_per_step(params: Params, parts: int) -> int:
        rows = cached_eval_shape(split, params, workers)
        return (parts + 1) * size_bytes(rows)

    def term(local: ServerState, copy: Params) -> Params:
        is_own_row = (jnp.arange(workers) == worker.index())[:, None]
        rows = [jnp.where(is_own_row, workers * upcast(x)[None], 0) for x in local.params]
        return join(rows, copy)

    return Server(
        init=init,
        serve=serve,
        readout=lambda shared, local, copy: join(worker.all_gather(local.params), copy),
        bytes_per_step=bytes_per_step,
        term=term,
    )


def _take_row(tree: PyTree, i: jax.Array) -> PyTree:
    return jax.tree.map(lambda rows: lax.dynamic_index_in_dim(rows, i, keepdims=False), tree)


def _apply_push(
    inner: optax.GradientTransformation,
    gradient: Callable[..., PyTree],
    server: ServerState,
    push: PyTree,
) -> ServerState:
    grads = gradient(server.params, *push)
    x, inner_state = apply(inner, grads, server.inner, server.params)
    return ServerState(x, inner_state)


def _process_arrivals(
    turn: Turn,
    step: Callable[[ServerState, jax.Array], ServerState],
    pull: Callable[[jax.Array, PyTree, PyTree], PyTree],
    server: ServerState,
    copies: PyTree,
) -> tuple[ServerState, PyTree]:
    """Processes the arrivals one after another, in a loop with as many iterations as arrivals."""

    def process(k: jax.Array, carry: tuple[ServerState, PyTree]) -> tuple[ServerState, PyTree]:
        server, copies = carry
        i = turn.order[k]
        server = lax.cond(
            turn.pushes[i], lambda server: step(server, i), lambda server: server, server
        )
        # The schedules count steps, so all pushes of a step get the same value.
        server = map_counts(lambda new, old: old, server, carry[0])
        # jnp.where turns a leaf of size 0 into a constant, so it has to be marked as per-worker again.
        return server, worker.vary(pull(turn.pull_at == k, server.params, copies))

    server, copies = lax.fori_loop(0, turn.arrivals, process, (server, copies))
    server = map_counts(lambda count: count + 1, server)
    return server, copies
