"""Federated averaging: in every round a few clients take many steps on their own data."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from numpy.typing import ArrayLike

from jaxdist import worker
from jaxdist.algorithms.base import (
    Algorithm,
    Features,
    OuterStep,
    Resize,
    State,
    check_optimizer,
    local_init,
)
from jaxdist.algorithms.local_updates.client_optimizer_state import (
    CountFrom,
    check_schedule,
    hold_accumulation,
    next_round,
)
from jaxdist.algorithms.local_updates.client_sampling import cohort
from jaxdist.algorithms.local_updates.federated_clients import (
    Clients,
    check_clip_and_reducer,
    check_weights,
    next_row,
    scaled_rows,
    write_row,
)
from jaxdist.algorithms.local_updates.federated_corrections import FedProx, Scaffold, corrected
from jaxdist.algorithms.local_updates.outer_step import (
    model_delta,
    outer_step,
    with_aggregator,
    with_local,
)
from jaxdist.algorithms.local_updates.privacy import bounds
from jaxdist.algorithms.local_updates.private_clients import (
    check_private,
    check_round,
    clip_private,
    server_step,
)
from jaxdist.algorithms.optax_tools.skipped_steps import (
    may_skip,
    unless_skipped,
    was_skipped,
)
from jaxdist.algorithms.periodic import every
from jaxdist.algorithms.resize_rules import averaged, by_field
from jaxdist.communication import reduction
from jaxdist.communication.reduction import robust
from jaxdist.compress import Compressor, Feedback, PowerSGD
from jaxdist.errors import Refused
from jaxdist.simulation import faults, waiting
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_period, check_seed
from jaxdist.worker.precision import widened
from jaxdist.worker.shapes import cached_eval_shape


class FederatedShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: z, shaped like the parameters.
      outer: the state of the server optimizer.
      control: c of SCAFFOLD, shaped like the parameters. Otherwise empty.
      residual: the center of `jd.robust.centered_clipping`. Otherwise empty.
    """

    params: Params
    outer: PyTree
    control: PyTree
    residual: PyTree = ()


class FederatedLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
      grad_sum: the sum of the uncorrected gradients of this round. This and the following are empty without
        SCAFFOLD.
      control: c_i of the client that it runs in this round, a copy of that row of `bank`.
      bank: c_i of all its clients, leaves `[clients / workers, ...]`.
    """

    params: Params
    inner: PyTree
    grad_sum: PyTree = ()
    control: PyTree = ()
    bank: PyTree = ()


def federated(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation | None = None,
    *,
    local_steps: int,
    clients_per_round: int | None = None,
    clients: int | None = None,
    client_weights: ArrayLike | None = None,
    correction: FedProx | Scaffold | None = None,
    schedule: CountFrom = "global",
    seed: int = 0,
    clip: float | None = None,
    reducer: reduction.Robust | None = None,
    compressor: None = None,
) -> Algorithm:
    """Federated learning (FedAvg, FedOpt): clients start each round from z, which moves by their mean delta.

    With S the clients of the round, x_i the parameters of client i and u_i(g) the update that `inner`
    returns for a gradient g, at each of the `local_steps` steps of a round (first line), and at its end
    (second),

        x_i <- x_i + u_i(g_i)                                          for i in S
        d    = z - sum_S w_i x_i / sum_S w_i;   z <- z + outer(d);     x_i <- z

    `outer=None` is FedAvg: z <- z - d, the weighted mean. Any other optax optimizer is FedOpt, and
    `outer=jd.fedadam(0.01)` FedAdam.

    The moments of `inner` are reset in every round, as clients in the papers have no state. All else in its
    state is kept: random keys, gradients that `optax.MultiSteps` has accumulated, and, unless
    `schedule="round"`, the counts of schedules, masks and single numbers. If the clients' data differ, the
    clients drift apart within a round, which biases the result. Two corrections of g_i are available:

        jd.fedprox(mu)    g_i + mu (x_i - z)
        jd.scaffold()     g_i - c_i + c, and at the end of the round, for i in S,
                          dc_i = (mean of the round's g_i) - c_i;   c_i += dc_i;
                          c   += sum_S w_i dc_i / (sum of all w_i)

    FedProx reduces the drift, but also slows down convergence. SCAFFOLD removes the drift, but sends twice
    as much and stores a vector for each client. The new c_i is the mean of the uncorrected gradients, which
    for SGD is option II of the paper, and needs no learning rate. If workers drop out (`jd.faulty`), c is
    the weighted mean c_i of all clients except those that have not come yet, or never come back.

    By default every worker is one client. If `clients` is larger than the number of workers, each worker
    owns clients / workers of them, and runs one in each round, drawn by `jd.cohort`. The data stream has to
    deliver the examples of that client: `jd.data.Stream(..., visit=...)`. The vectors c_i of its clients
    never leave a worker. A step takes the same time for any number of clients (0.58 ms with 8 and 0.59 ms
    with 1024 on 8 workers, digits MLP, SCAFFOLD, one CPU device).

    Args:
      inner: the local optimizer. It sees one client's gradients and never communicates.
      outer: the server optimizer, which is applied to the mean model delta; it runs once for all clients.
        None means the weighted mean.
      local_steps: number of steps in a round.
      clients_per_round: the number of workers that take part in a round, drawn in every round; the results of
        the others are ignored. None means all.
      clients: N, a multiple of the number of workers. None means the number of workers; client i is worker i.
      client_weights: w above, [clients], positive, for example the sizes of their data sets. None means
        equal.
      correction: `jd.fedprox(mu)`, `jd.scaffold()` or None.
      schedule: which steps a schedule inside `inner` counts. `"global"`: those of all rounds, for a learning
        rate that decays over the run. `"round"`: those of the current round, at most `local_steps`.
        Optimizers that use one count for their schedule and their moments (`optax.contrib.prodigy`) always
        count the current round; use `optax.chain(optimizer, optax.scale_by_schedule(...))` instead.
      seed: the seed for drawing clients; pass the same to `jd.cohort`.
      clip: each client's model delta, all leaves together, is scaled to at most this L2 norm; one that is not
        finite counts as zero. Sites (`jd.Joint`) also scale the messages that they read.
      reducer: an aggregator from `jd.robust` in place of the mean, without `client_weights` and SCAFFOLD.
      compressor: not supported. FedAvg with compressed model deltas is
        `jd.diloco(inner, optax.sgd(1.0), period=local_steps, compressor=...)`, which keeps the moments of
        `inner` between rounds.

    Returns:
      An `Algorithm`. Shared state: `FederatedShared`. State of each worker: `FederatedLocal`.

    Raises:
      Refused: `local_steps` is below 1, `clients` is not a multiple of the number of workers,
        `clients_per_round` is more than the number of workers, there is not one positive weight for each
        client, `inner` or `outer` is not an optax optimizer, the correction or the schedule is unknown, the
        seed is negative, or a client of `jd.privacy` would have more influence than the noise is calibrated
        for.

    Communication:
      One all-reduce at the end of a round, of the model delta in at least float32: size(params) bytes for
      float32 parameters, twice that with SCAFFOLD. Drawing the clients needs no communication.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, b, key: (b["curvature"] * (x - b["target"]) ** 2, {})
      >>> batch = {"curvature": jnp.array([1.0, 3.0]), "target": jnp.array([0.0, 4.0])}
      >>> for correction in (None, jd.fedprox(1.0), jd.scaffold()):
      ...     algorithm = jd.federated(optax.sgd(0.1), local_steps=5, correction=correction)
      ...     trainer = jd.execute(algorithm, loss, workers=2)
      ...     state = trainer.init(jnp.zeros(()))
      ...     for _ in range(200):
      ...         state, metrics = trainer.step(state, batch)
      ...     print(f"{trainer.readout(state):.3f}")
      2.382
      2.426
      3.000

    References:
      McMahan et al., Communication-Efficient Learning of Deep Networks from Decentralized Data,
      AISTATS 2017. arXiv:1602.05629
      Reddi et al., Adaptive Federated Optimization, ICLR 2021. arXiv:2003.00295
      Li et al., Federated Optimization in Heterogeneous Networks, MLSys 2020. arXiv:1812.06127
      Karimireddy et al., SCAFFOLD: Stochastic Controlled Averaging for Federated Learning, ICML 2020.
      arXiv:1910.06378
    """
    check_optimizer("inner", inner)
    _refuse_compressor(local_steps, compressor=compressor, outer=outer, reducer=reducer)
    if outer is not None:
        check_optimizer("outer", outer)
    local_steps = check_period("local_steps", local_steps)
    if not isinstance(correction, FedProx | Scaffold | None):
        raise Refused(
            f"correction={correction!r} is unknown; write jd.fedprox(0.01), jd.scaffold() or None"
        )
    check_schedule(schedule)
    seed = check_seed(seed, bits=64)
    weights = None if client_weights is None else check_weights(client_weights)
    known = Clients(clients, clients_per_round, weights, seed, clip, reducer)
    check_clip_and_reducer(known, controlled=isinstance(correction, Scaffold))
    server = optax.sgd(1.0) if outer is None else outer
    check_private(inner, server, known, correction)
    return _federated(inner, server, local_steps, known, correction, schedule)


def _refuse_compressor(local_steps: int, **arguments: object) -> None:
    """Rejects a compressor in any place where a user may have put it."""
    for name, value in arguments.items():
        is_compressor = isinstance(value, Compressor | Feedback | PowerSGD)
        if is_compressor or (name == "compressor" and value is not None):
            option = "reducer" if isinstance(value, PowerSGD) else "compressor"
            raise Refused(
                f"jd.federated sends whole model deltas, and cannot use {name}={value!r}; for FedAvg with "
                f"compression write jd.diloco(inner, optax.sgd(1.0), period={local_steps}, {option}=...), "
                "in which all clients take part with equal weights, and keep the moments of inner"
            )


def _federated(
    inner: optax.GradientTransformation,
    server: optax.GradientTransformation,
    local_steps: int,
    clients: Clients,
    correction: FedProx | Scaffold | None,
    schedule: CountFrom,
) -> Algorithm:
    controlled = isinstance(correction, Scaffold)
    options = dict(inner=inner, server=server, clients=clients, schedule=schedule)
    parts = _outer_step(inner, server, local_steps, schedule, clients)
    end_round = partial(_end_of_round, parts, inner, server, clients, controlled=controlled)

    def delivers(round: jax.Array) -> jax.Array:
        return clients.take_part(round)[worker.index()]

    def local_step(grads, state: State, **given) -> tuple[State, PyTree]:
        """The state after a step of this worker's client, and its dc_i."""
        kept: FederatedLocal = state.local
        round, last = state.step // local_steps, (state.step + 1) % local_steps == 0
        present = jnp.bool_(True) if clients.per_round is None else delivers(round)
        when = dict(local_steps=local_steps, last=last, present=present)
        new, dc = _corrected_step(partial(parts.update, **given), correction, grads, state, **when)
        if clients.per_round is None:
            return new, dc
        x = jax.tree.map(partial(jnp.where, present), new.local.params, kept.params)
        inner_state = hold_accumulation(
            inner, kept.params, kept.inner, new.local.inner, present=present
        )
        return with_local(new, params=x, inner=inner_state), dc

    def update(grads, state: State, **given) -> State:
        round, bank = state.step // local_steps, state.local.bank
        new, dc = local_step(grads, state, **given)
        # `bank`, the c_i of all its clients, is read inside the conditional, and one row is written after it
        # at every step. XLA would copy all of it if the conditional returned it, or read it after the write.
        carry = with_local(new, bank=()), *worker.vary((new.local.control, dc))
        finish = partial(end_round, bank=bank, round=round)
        new, c_i, _ = every(local_steps, new.step, finish, carry)
        bank = jax.tree.map(partial(write_row, at=clients.slot(round)), bank, c_i)
        return with_local(new, bank=bank)

    def bytes_per_step(params: Params, step: int) -> int:
        message = clients.chosen_reducer().bytes(cached_eval_shape(widened, params), 0)
        return (1 + controlled) * message * ((step + 1) % local_steps == 0)

    return Algorithm(
        name="federated",
        init=partial(_initial_state, correction=correction, **options),
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=lambda state: state.shared.params,
        active=(lambda state: delivers(state.step // local_steps)) if clients.per_round else None,
        bytes_per_step=bytes_per_step,
        synchronization=waiting.everyone(period=local_steps, sharded=clients.reducer is not None),
        resize=Resize(
            partial(_resized, clients=clients, local_steps=local_steps, controlled=controlled),
            "the server is kept; every worker continues from the workers' mean parameters; control variates "
            "stay with their clients if `clients` is given, otherwise every worker gets their mean",
        ),
        rooms=(FederatedShared, FederatedLocal),
        outer_step=None
        if controlled or not clients._replace(weights=None).are_workers()
        else parts._replace(update=lambda *args, **given: local_step(*args, **given)[0]),
        inner=inner,
        bank=clients.pool(local_steps, controlled=controlled),
        features=Features(is_robust=parts.reducer is not None, readout_period=local_steps),
    )


def _corrected_step(
    update: Callable[..., State],
    correction: FedProx | Scaffold | None,
    grads: Params,
    state: State,
    **when: Any,
) -> tuple[State, PyTree]:
    """The state after a local step along the corrected gradient, and dc_i; `when` is for `corrected`."""
    direction, grad_sum, dc = corrected(correction, grads, state, **when)
    new = update(direction, state)
    if isinstance(correction, Scaffold) and may_skip(state.local.inner):
        # The client's last estimate of its gradient stands in for a gradient that is skipped.
        grads = unless_skipped(
            was_skipped(state.local.inner, new.local.inner), grads, state.local.control
        )
        _, grad_sum, dc = corrected(correction, grads, state, **when)
    return with_local(new, grad_sum=grad_sum), dc


def _outer_step(
    inner: optax.GradientTransformation,
    server: optax.GradientTransformation,
    local_steps: int,
    schedule: CountFrom,
    clients: Clients,
) -> OuterStep:
    """The outer step: the server's update, from which all clients of the next round start."""

    def step(mean: PyTree, shared: FederatedShared) -> FederatedShared:
        z, server_state = server_step(server, mean, shared.outer, shared.params)
        return shared._replace(params=z, outer=server_state)

    def restart(shared: FederatedShared, state: State) -> State:
        fresh = next_round(inner, shared.params, state.local.inner, schedule=schedule)
        return with_local(state, params=shared.params, inner=fresh)._replace(shared=shared)

    def of_site(state: State) -> PyTree:
        if bounds(state.local.inner, state.shared.outer):
            raise Refused(
                "joint and jd.privacy cannot be combined: while a site is missing, each remaining client has "
                "a larger weight in the mean than the noise is calibrated for; to protect each record, write "
                "jd.Experiment(privacy=jd.DPSGD(...))"
            )
        return clients.clipped(model_delta(state.shared.params, state.local.params))

    parts = outer_step(inner, local_steps, step)._replace(displacement=of_site, restart=restart)
    if clients.weights is not None:
        parts = parts._replace(weights=tuple(clients.weights.tolist()))
    clip, aggregator = clients.clip, clients.reducer
    return with_aggregator(parts, aggregator if clip is None else robust.clipped(clip, aggregator))


def _initial_state(
    params: Params,
    *,
    inner: optax.GradientTransformation,
    server: optax.GradientTransformation,
    clients: Clients,
    schedule: CountFrom,
    correction: FedProx | Scaffold | None,
) -> State:
    """The initial state."""
    check_round(inner, server, params, clients=clients, correction=correction, schedule=schedule)
    shared = FederatedShared(
        params, server.init(params), (), clients.chosen_reducer().init(params).shared
    )
    local = FederatedLocal(params, local_init(inner, params))
    if isinstance(correction, Scaffold):
        clients_each = clients.drawn().clients // worker.count()
        zeros = optax.tree.zeros_like(params)
        bank = jax.tree.map(lambda x: jnp.zeros((clients_each, *x.shape), x.dtype), params)
        shared = shared._replace(control=zeros)
        local = local._replace(grad_sum=zeros, control=zeros, bank=bank)
    return State(jnp.int32(0), shared, local)


def _end_of_round(
    parts: OuterStep,
    inner: optax.GradientTransformation,
    server: optax.GradientTransformation,
    clients: Clients,
    carry: tuple[State, PyTree, PyTree],
    *,
    controlled: bool,
    bank: PyTree,
    round: jax.Array,
) -> tuple[State, PyTree, PyTree]:
    """The state, c_i and dc_i after the server's step along the weighted mean model delta."""
    state, c_i, local_dc = carry
    z = state.shared.params
    d = clip_private(clients.clipped(model_delta(z, state.local.params)), inner, server, z)
    is_recomputed = controlled and worker.alive() is not None
    weighted_dc = clients.weighted_control(local_dc, round)
    sent = () if is_recomputed else weighted_dc
    if controlled and not is_recomputed and clients.weights is not None:
        sent = clients.with_control_error(sent, bank, state.shared.control, round)
    if clients.reducer is None:
        with worker.forbid_messages(""):  # the only message that a private client may send
            d, dc = reduction.mean((clients.weighted(d, round), sent))
    else:
        center = reduction.Residual(state.shared.residual, ())
        d, dc = clients.chosen_reducer().mean(d, center, among=clients.take_part(round))[0], ()
    shared = parts.step(d, state.shared)
    if is_recomputed:
        shared = shared._replace(control=_mean_control(bank, weighted_dc, clients))
    elif controlled:
        part = worker.count() / clients.drawn().clients
        c = jax.tree.map(lambda c, dc: c + part * dc, shared.control, dc)
        shared = shared._replace(control=c)
    c_i = jax.tree.map(jnp.add, c_i, local_dc)
    following = jax.tree.map(
        partial(next_row, now=clients.slot(round), then=clients.slot(round + 1)), bank, c_i
    )
    return with_local(parts.restart(shared, state), control=following), c_i, local_dc


def _mean_control(bank: PyTree, dc: PyTree, clients: Clients) -> PyTree:
    """SCAFFOLD's c under dropouts: the mean new c_i of the workers that have trained and will again."""
    present = worker.present()[worker.index()]
    gone = jnp.asarray(np.isin(np.arange(worker.count()), [*faults.current().gone]))[worker.index()]
    has_trained = jnp.stack([(x != 0).any() for x in jax.tree.leaves(bank)]).any()
    counts = weight = present | (has_trained & ~gone)
    if clients.weights is not None:
        weights = clients.relative_weights()
        bank, weight = scaled_rows(bank, weights), jnp.where(counts, weights.mean(), 0)

    def of_worker(bank: jax.Array, dc: jax.Array) -> jax.Array:
        total = worker.ordered_sum(widened(bank)) + jnp.where(present, widened(dc), 0)
        return jnp.where(counts, total / len(bank), 0)

    # A real server would remember the c_i of a client that has dropped out, so this sum ignores the faults.
    with worker.with_faults(worker.Masks()):
        totals, n = worker.sum((jax.tree.map(of_worker, bank, dc), weight))
    n = jnp.where(n > 0, n, 1)
    return jax.tree.map(lambda x, dc: (x / n.astype(x.dtype)).astype(dc.dtype), totals, dc)


def _resized(
    state: State, fresh: State, *, clients: Clients, local_steps: int, controlled: bool
) -> State:
    round, late = divmod(int(state.step), local_steps)
    if late and not clients.are_workers():
        raise Refused(
            f"step {int(state.step)} is in the middle of a round of jd.federated, whose clients are "
            f"drawn for one number of workers; resize it after a multiple of {local_steps} steps"
        )
    if late and bounds(state.shared, state.local):
        raise Refused(
            f"step {int(state.step)} is in the middle of a round of private clients, which would continue "
            f"from the mean of their parameters without noise; resize after a multiple of {local_steps} steps"
        )
    old, new = state.local, fresh.local
    local = by_field(params=averaged, inner=averaged, grad_sum=averaged)(old, new)
    if controlled:
        reassign = averaged if clients.total is None else clients.reassigned
        bank = reassign(old.bank, new.bank)
        workers, clients_each = jax.tree.leaves(bank)[0].shape[:2]
        # Without `clients` every worker is one client, and `clients_each` is 1.
        draw = cohort(
            workers * clients_each, workers, clients.seed, clients_per_round=clients.per_round
        )(round)
        control = jax.tree.map(lambda rows: rows[np.arange(workers), draw % clients_each], bank)
        local = local._replace(control=control, bank=bank)
        # So far c may have left out the clients of workers that had dropped out.
        each = jax.tree.map(lambda rows: rows.reshape(-1, *rows.shape[2:]), bank)
        if clients.weights is not None:
            each = scaled_rows(each, clients.weights / clients.weights.mean())
        c = jax.tree.map(lambda x: x[0], averaged(each, jax.tree.map(lambda x: x[:1], each)))
        return State(state.step, state.shared._replace(control=c), local)
    return State(state.step, state.shared, local)
