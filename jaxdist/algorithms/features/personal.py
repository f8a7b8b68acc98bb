"""Parameters that each worker trains for itself, next to those of any algorithm.

Arivazhagan et al., Federated Learning with Personalization Layers, 2019. arXiv:1912.00818
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.tree_util import Partial

from jaxdist import worker
from jaxdist.adapter.selectors import Selector
from jaxdist.adapter.split_model import Layout, SplitModel, trained_part
from jaxdist.algorithms import resize_rules
from jaxdist.algorithms.base import Algorithm, OuterStep, State, apply, local_init
from jaxdist.algorithms.features import aggregates, lags, skips, sparsity
from jaxdist.algorithms.features.wrapping import wrapped
from jaxdist.algorithms.local_updates.schedule_state import with_schedules_of
from jaxdist.algorithms.optax_tools.skipped_steps import may_skip, unless_skipped, with_counts_of
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params, PyTree


class Lags(NamedTuple):
    """The EMA of a client's personal parameters.

    Attributes:
      values: see `lags`.
      step: int32, the step at which they were last updated. A pool does not touch its other clients in a
        step, so their decay is applied when they are read. None without a pool.
    """

    values: Params
    step: jax.Array | None


class WithPersonal(NamedTuple):
    """The state of one worker; with a pool it has personal arrays for each of its clients, stacked.

    Attributes:
      algorithm: the local state of the wrapped algorithm.
      personal: its personal parameters.
      personal_inner: the state of the optimizer for them.
      layout: which arrays of the model are personal.
      personal_lags: their EMA, or None.
    """

    algorithm: Any
    personal: Params
    personal_inner: PyTree
    layout: Layout
    personal_lags: Lags | None = None


class Client(NamedTuple):
    """The personal fields of `WithPersonal`, of one client or of all clients of a worker."""

    personal: Params
    personal_inner: PyTree
    personal_lags: Lags | None


def with_personal(algorithm: Algorithm, names: Sequence[Selector]) -> Algorithm:
    """Trains the personal parameters next to an algorithm, which gets all others.

    Its `init` and `bytes_per_step` take the split model. `compose` reads models from its state.

    Raises:
      Refused: the algorithm has no optimizer that could train them.
    """
    if not names:
        return algorithm
    if algorithm.inner is None:
        raise Refused(
            f"personal={[*names]} and {algorithm.name}, which has no optax optimizer for a worker's own "
            "gradient; write for example jd.federated or jd.all_reduce, or name one: "
            "algorithm._replace(inner=optimizer)"
        )
    pool, declared = algorithm.bank, algorithm.bytes_per_step

    def gradient_at(state: State) -> Params:
        return merge(
            state, _client(algorithm, state).personal, algorithm.gradient_at(inside(state))
        )

    def resized(state: State, fresh: State, new: State) -> State:
        clients = jax.tree.map(
            partial(_resized_leaf, pool is not None), *map(_clients, (state, fresh))
        )
        return _with_inner(_with_clients(fresh, clients), new)

    def bytes_per_step(model: SplitModel, step: int) -> int:
        assert declared is not None
        return declared(_split_personal(model.layout, trained_part(model))[1], step)

    result = wrapped(algorithm, inside, stepped=_with_inner, resized=resized)
    more = "; personal parameters " + (
        "stay with their clients" if pool else "continue from their mean"
    )
    return result._replace(
        init=partial(_init, algorithm),
        gradient_at=gradient_at,
        update=partial(_update, algorithm, algorithm.update),
        bytes_per_step=declared and bytes_per_step,
        resize=result.resize and result.resize._replace(summary=result.resize.summary + more),
        rooms=algorithm.rooms and (algorithm.rooms[0], WithPersonal),
        outer_step=algorithm.outer_step
        and algorithm.outer_step.lifted(partial(_outer_step, algorithm)),
    )


def part_of(state: State) -> WithPersonal | None:
    """The part of a state that has the personal parameters, if there are any."""
    parts = state.local, getattr(state.local, "algorithm", None)
    return next((part for part in parts if isinstance(part, WithPersonal)), None)


def inside(state: State) -> State:
    """The state without the personal parameters."""
    is_outside = isinstance(state.local, WithPersonal)
    return state._replace(local=state.local.algorithm) if is_outside else state


def merge(state: State, mine: Params, others: Params) -> Params:
    """All trained arrays, from the personal ones and the others."""
    part = part_of(state)
    assert part is not None
    return _merge_personal(part.layout, mine, others)


def deployed(algorithm: Algorithm, state: State) -> Params:
    """The personal parameters at which the client that this worker runs is evaluated."""
    client = _client(algorithm, state)
    return sparsity.of_worker(_averaged(algorithm, client, state.step), client.personal_inner)


def with_one_client(state: State, slot: jax.Array) -> State:
    """The state of all workers, in which the pool of each has only its client with this index."""
    if not isinstance(state.local, WithPersonal):
        inner = with_one_client(state._replace(local=state.local.algorithm), slot)
        return _with_inner(state, inner)
    pick = partial(lax.dynamic_index_in_dim, index=slot, axis=1, allow_negative_indices=False)
    return _with_clients(state, jax.tree.map(pick, _clients(state)))


def aggregate(algorithm: Algorithm, state: State, is_deployed: bool) -> Params:
    """The personal parameters of all clients together, as deployed or else as they are trained."""
    clients, is_pool = _clients(state), algorithm.bank is not None
    params, read = clients.personal, partial(_averaged, algorithm, step=state.step)
    if is_deployed:
        params = (jax.vmap(read) if is_pool else read)(clients)
    over = aggregates.over_clients if is_pool else aggregates.over_workers
    params = over(params, is_robust=algorithm.features.is_robust)
    return (
        sparsity.voted(params, clients.personal_inner, is_pool=is_pool) if is_deployed else params
    )


def _init(algorithm: Algorithm, model: SplitModel) -> State:
    assert algorithm.inner is not None
    mine, rest = _split_personal(model.layout, trained_part(model))
    state, pool = algorithm.init(rest), algorithm.bank
    first = Lags(lags.zeros(mine), pool and jnp.int32(0))
    client = Client(
        worker.vary(mine),
        local_init(algorithm.inner, mine),
        None if algorithm.features.decay is None else worker.vary(first),
    )
    if pool is not None:
        each = pool.clients // worker.count()
        client = jax.tree.map(lambda x: jnp.broadcast_to(x, (each, *x.shape)), client)
    local = WithPersonal(algorithm=state.local, layout=model.layout, **client._asdict())
    return state._replace(local=local)


def _split_personal(layout: Layout, trained: Params) -> tuple[Params, Params]:
    """The personal and the other arrays. If all are personal, the algorithm gets an empty array to train."""
    arrays = layout.trained.arrays(trained)
    if not layout.common.indices:
        return layout.personal.of(arrays), jnp.zeros(0, jax.tree.leaves(trained)[0].dtype)
    return layout.personal.of(arrays), layout.common.of(arrays)


def _merge_personal(layout: Layout, mine: Params, others: Params) -> Params:
    """The opposite of `_split_personal`."""
    common = layout.common.arrays(others) if layout.common.indices else {}
    return layout.trained.of(layout.personal.arrays(mine) | common)


def _with_inner(state: State, new: State) -> State:
    return new._replace(local=state.local._replace(algorithm=new.local))


def _clients(state: State) -> Client:
    return Client(*(getattr(state.local, name) for name in Client._fields))


def _with_clients(state: State, clients: Client) -> State:
    return state._replace(local=state.local._replace(**clients._asdict()))


def _client(algorithm: Algorithm, state: State) -> Client:
    """The client that this worker runs."""
    if (pool := algorithm.bank) is None:
        return _clients(state)
    slot = pool.slot(state.step)
    return jax.tree.map(
        lambda x: (
            lax.squeeze(x, [0])
            if len(x) == 1
            else lax.dynamic_index_in_dim(x, slot, keepdims=False)
        ),
        _clients(state),
    )


def _evaluated(algorithm: Algorithm, client: Client) -> Params:
    """A client's parameters before the EMA; a schedule-free optimizer has them in its state."""
    eval_params = algorithm.features.eval_params
    return eval_params(client.personal_inner, client.personal) if eval_params else client.personal


def _lags_at(algorithm: Algorithm, kept: Lags, step: jax.Array) -> Params:
    decay = algorithm.features.decay
    if kept.step is None or decay is None:
        return kept.values
    idle = step - kept.step
    return jax.tree.map(lambda x: x * decay ** idle.astype(x.dtype), kept.values)


def _averaged(algorithm: Algorithm, client: Client, step: jax.Array) -> Params:
    params, kept = _evaluated(algorithm, client), client.personal_lags
    return params if kept is None else lags.averages(params, _lags_at(algorithm, kept, step))


def _update(
    algorithm: Algorithm,
    update: Callable[..., State],
    grads: Params,
    state: State,
    *,
    objective: Callable[[Params], jax.Array],
    **given: Any,
) -> State:
    """A step of the algorithm by `update`, and one of its optimizer on the personal parameters."""
    inner, decay, layout = algorithm.inner, algorithm.features.decay, state.local.layout
    assert inner is not None
    before, (my_grads, others) = inside(state), _split_personal(layout, grads)
    old = mine, optimizer_state, kept = _client(algorithm, state)
    loss = objective if isinstance(objective, Partial) else Partial(objective)
    new = update(others, before, objective=Partial(_loss_of_others, loss, layout, mine), **given)
    of_mine = Partial(_loss_of_mine, loss, layout, worker.vary(algorithm.gradient_at(before)))
    # Take the schedules from the algorithm: a client skips steps, and the algorithm may restart its schedules
    # or count the gradients of all workers.
    scheduled = with_schedules_of(before, inner, mine, optimizer_state)
    optimizer_state = worker.vary(with_counts_of(optimizer_state, scheduled))
    client = Client(
        *apply(inner, my_grads, optimizer_state, mine, value=given["value"], objective=of_mine),
        kept,
    )
    if may_skip(optimizer_state):
        client = unless_skipped(skips.has_skipped(algorithm, before, new), client, old)
    if algorithm.active is not None:
        client = optax.tree.where(algorithm.active(before), client, old)
    client = unless_skipped(skips.have_all_waited(algorithm, before, new), client, old)
    if kept is not None and decay is not None:
        points = _evaluated(algorithm, old), _evaluated(algorithm, client)
        values = lags.advanced(_lags_at(algorithm, kept, state.step), *points, decay)
        client = client._replace(
            personal_lags=worker.vary(Lags(values, algorithm.bank and new.step))
        )
    if algorithm.bank is not None:
        write = partial(
            lax.dynamic_update_index_in_dim, index=algorithm.bank.slot(state.step), axis=0
        )
        client = jax.tree.map(write, _clients(state), client)
    return _with_inner(_with_clients(state, client), new)


# These two differ in their last argument, which `Partial` leaves open for an optimizer to differentiate.
def _loss_of_others(loss: Callable[..., Any], layout: Layout, mine: Params, others: Params) -> Any:
    return loss(_merge_personal(layout, mine, others))


def _loss_of_mine(loss: Callable[..., Any], layout: Layout, others: Params, mine: Params) -> Any:
    return loss(_merge_personal(layout, mine, others))


def _resized_leaf(is_pool: bool, old: Any, fresh: Any) -> Any:
    """Converts a stacked personal array to another number of workers."""
    if is_pool or len(old) == len(fresh):
        return old.reshape(fresh.shape)
    return resize_rules.averaged(old, fresh)


def _outer_step(algorithm: Algorithm, outer: OuterStep) -> OuterStep:
    """The outer step of the algorithm, which leaves the personal parameters alone."""

    def changing(function: Callable[[Any, State], State]) -> Callable[[Any, State], State]:
        return lambda first, state: _with_inner(state, function(first, inside(state)))

    return outer._replace(
        update=partial(_update, algorithm, outer.update),
        displacement=lambda state: outer.displacement(inside(state)),
        agreed=lambda state: outer.agreed(inside(state)),
        restart=changing(outer.restart),
        schedules=lambda state: outer.schedules(inside(state)),
        with_schedules=changing(outer.with_schedules),
    )
