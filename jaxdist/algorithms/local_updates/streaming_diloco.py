"""Streaming DiLoCo: sends one fragment of the parameters at a time, and applies it some steps later."""

from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, NamedTuple, Never

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import (
    Algorithm,
    Cut,
    Features,
    State,
    Variants,
    apply,
    check_optimizer,
    local_init,
    refuse_others,
)
from jaxdist.algorithms.local_updates import outer_shards
from jaxdist.algorithms.local_updates.fragments import (
    FragmentSchedule,
    Layers,
    Piece,
    assign_pieces,
    init_outer_states,
    merge_pieces,
    piece_deltas,
    piece_shapes,
    put_pieces,
    record_sent,
    split_fragments,
    step_pieces,
    switch_fragment,
    take_pieces,
)
from jaxdist.algorithms.local_updates.streaming_sites import make_site_rounds
from jaxdist.algorithms.optax_tools.optimizer_states import keeps_moments
from jaxdist.algorithms.optax_tools.skipped_steps import (
    expose_hidden_nan,
    may_skip,
    unless_skipped,
    was_skipped,
)
from jaxdist.algorithms.resize_rules import (
    AVERAGED,
    average_workers,
    convert_fields,
    keep_shared,
    resize_residuals,
)
from jaxdist.communication import reduction
from jaxdist.compress import Compressor, Feedback
from jaxdist.errors import Refused
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_fraction, check_period, is_whole
from jaxdist.worker.precision import upcast
from jaxdist.worker.shapes import cached_eval_shape


class StreamingDilocoShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: z, the leaves of the outer parameters.
      outer: the state of the outer optimizer for each fragment.
      in_flight: the model deltas that were sent and not applied yet, like `params`. Empty with a delay of 0
        or 1.
      residual: the shared part of the compression state for each fragment. Empty entries if there is none.
    """

    params: list[jax.Array]
    outer: list[PyTree]
    in_flight: list[jax.Array]
    residual: list[PyTree]


class StreamingDilocoLocal(NamedTuple):
    """The state of one worker.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
      residual: the compression error of its model delta for each fragment. Empty entries without error
        feedback.
      sent: each fragment of `params` as it was last sent; None unless the merge or a site needs that.
    """

    params: Params
    inner: PyTree
    residual: list[PyTree]
    sent: Params = None


def streaming_diloco(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    *others: Never,
    period: int,
    fragments: int | Layers | PyTree,
    delay: int = 0,
    blend: float = 0.0,
    compressor: Compressor | Feedback | None = None,
    merge: Literal["blend", "progress"] = "blend",
) -> Algorithm:
    """DiLoCo with small messages that are spread over the period and overlap local steps.

    The parameters are split into F fragments. With z the outer parameters, x_i those of worker i, u_i
    the update of `inner`, and steps counted from 1, at every step s first x_i <- x_i + u_i; then, for
    the fragment p whose turn it is,

        d_p  = z_p - 1/W sum_j x_jp                 of the parameters after step s - delay
        z_p <- z_p + outer_p(d_p)                   at every s with s mod period
        x_ip <- (1 - blend) z_p + blend x_ip        = (p + 1) period / F mod period

    So every fragment is sent once in a period, and one fragment every period / F steps, which makes the peak
    traffic F times lower than that of DiLoCo. A message has `delay` local steps to arrive: it is sent before
    the gradient of step s - delay + 1, and `jd.execute(..., overlap=True)` lets an accelerator compute that
    gradient at the same time. Within one launch, a delay thus hides at most one step (docs/scale/overlap.md).
    The sites of `jd.Joint` exchange it in the background, and hide all steps of the delay.
    `blend` keeps part of the worker's own progress during the delay, and `merge="progress"` all of it:

        x_ip <- z_p + (x_ip - x_ip after step s - delay)

    Messages that would have been sent before step 1 are not applied. With one fragment, no delay and no blend
    it is `diloco`.

    Args:
      inner: the local optimizer (AdamW in the paper). It never communicates; its state stays on the worker.
      outer: the outer optimizer, which is applied to the mean model delta; it runs separately for each
        fragment, whose leaves have their places in the whole pytree.
      others: must be empty. If you pass a topology, the error names an algorithm that takes one.
      period: local steps from one outer step of a fragment to its next; a multiple of F.
      fragments: F; leaf l in the order of `jax.tree.leaves` belongs to fragment l mod F. Or a pytree like the
        parameters with a label for each leaf: leaves with equal labels form a fragment, in sorted order.
        Or `jd.layers(path_prefix, F)`, for a model that scans over layers.
      delay: steps from sending to applying, at least 0 and below `period`.
      blend: the weight of the worker's own parameters, at least 0 and below 1; the paper uses 0.5 with a
        delay, and 0 without.
      compressor: compresses the model deltas, as in `diloco`. The paper sends 4 bits per number, like
        `jd.compress.int4()`. Sites take `jd.Joint(..., compressor=...)` instead.
      merge: how a worker continues after a delayed outer step. "progress" takes no `blend`, and keeps one
        more copy of the parameters on each worker.

    Returns:
      An `Algorithm`. Shared state: `StreamingDilocoShared`. State of each worker: `StreamingDilocoLocal`.

    Raises:
      Refused: the period is not a multiple of F, the delay is not below the period, the blend is outside [0,
        1), a fragment has no leaves, the labels have another structure than the parameters, or `inner` or
        `outer` is not an optax optimizer.

    Communication:
      One all-reduce every period / F steps, of one fragment's model delta in at least float32: about
      size(params) / F bytes for float32 parameters. With a compressor, its payload instead, as in
      `all_reduce`. Some fragment of z always lacks steps, so the readout is the workers' mean, which costs
      one all-reduce. The workers shard the shared state as in `diloco`, unless `overlap=True` hides a delayed
      exchange.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, targets: jnp.mean((x["a"] + x["b"] - targets) ** 2)
      >>> algorithm = jd.streaming_diloco(
      ...     optax.sgd(0.05), optax.sgd(0.7), period=4, fragments=2, delay=1, blend=0.5
      ... )
      >>> trainer = jd.execute(algorithm, loss, worker_axis="data", workers=4)
      >>> state = trainer.init({"a": jnp.zeros(()), "b": jnp.zeros(())})
      >>> for _ in range(200):
      ...     state, metrics = trainer.step(state, jnp.arange(4.0))
      >>> print(f"{sum(trainer.readout(state).values()):.3f}")
      1.500

    References:
      Douillard et al., Streaming DiLoCo with overlapping communication: Towards a Distributed Free
      Lunch, 2025. arXiv:2501.18512
    """
    refuse_others("streaming_diloco", others)
    check_optimizer("inner", inner)
    check_optimizer("outer", outer)
    period = check_period("period", period)
    delay = check_period("delay", delay, least=0)
    check_fraction("blend", blend)
    if merge not in ("blend", "progress") or (merge == "progress" and blend):
        raise Refused(
            f'merge={merge!r} with blend={blend}: expected merge="blend", or merge="progress" without a blend'
        )

    if isinstance(fragments, int) or is_whole(fragments):
        fragments = check_period("fragments", fragments)
        count = fragments
    elif isinstance(fragments, Layers):
        count = fragments.parts
    else:
        count = len(set(jax.tree.leaves(fragments)))
    if count == 0 or period % count:
        raise Refused(
            f"period={period} is not a multiple of the {count} fragments; write "
            f"period={max(count, round(period / max(count, 1)) * count)}"
        )
    if delay >= period:
        raise Refused(
            f"delay={delay} is not below period={period}: a fragment would be sent again before it "
            f"arrives; write delay={period - 1} or less"
        )

    turns = FragmentSchedule(period, count, delay)
    keeps_progress = merge == "progress" and delay > 0
    algorithm = _streaming(inner, outer, turns, fragments, blend, compressor, keeps_progress)
    if compressor is not None:
        return algorithm  # Sites take their compressor from `jd.Joint`.
    rounds = make_site_rounds(
        inner, outer, turns=turns, fragments=fragments, blend=blend, keeps_progress=keeps_progress
    )
    return algorithm._replace(outer_step=rounds)


def _streaming(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    turns: FragmentSchedule,
    fragments: int | Layers | PyTree,
    blend: float,
    compressor: Compressor | Feedback | None,
    keeps_progress: bool,
) -> Algorithm:
    reducer = reduction.reducer(compressor)

    def update(grads: Params, state: State, *, key, value, objective, branch=None) -> State:
        old_params = worker.vary(state.local.params)
        local_residual = worker.vary(state.local.residual)
        old_x, structure = jax.tree.flatten(old_params)
        members = assign_pieces(old_params, fragments)

        # x_i <- x_i + u_i
        params, inner_state = apply(
            inner, grads, state.local.inner, old_params, value=value, objective=objective
        )
        x = jax.tree.leaves(worker.vary(params))
        step = state.step + 1

        exchange = _Exchange(
            outer=outer,
            has_moments=keeps_moments(outer, params),
            reducer=reducer,
            turns=turns,
            members=members,
            structure=structure,
            blend=blend,
            state=state,
            key=key,
        )
        sent = state.local.sent
        if turns.delay:
            if branch is None:
                branch = turns.branch_to_send(state.step)
            sent_x = None
            if keeps_progress:
                sent = record_sent(branch, members, sent, old_params)
                sent_x = jax.tree.leaves(sent)
            shared, x, local_residual = exchange.run_delayed(
                step, x, local_residual, branch=branch, old_x=old_x, sent_x=sent_x
            )
        else:
            shared, x, local_residual = exchange.run_immediately(step, x, local_residual)

        local = StreamingDilocoLocal(structure.unflatten(x), inner_state, local_residual, sent)
        return State(step, shared, local)

    return Algorithm(
        name="streaming_diloco",
        init=lambda params: _init(params, inner, outer, turns, fragments, reducer, keeps_progress),
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=_readout,
        bytes_per_step=partial(_bytes_per_step, turns, fragments, reducer),
        resize=keep_shared(
            convert_fields(
                params=average_workers,
                inner=average_workers,
                residual=_resize_fragment_residuals,
                sent=average_workers,
            ),
            AVERAGED.summary,
        ),
        synchronization=_synchronization(turns, gathers=reducer.gathers),
        variants=Variants(turns.fragments + 1, turns.branch_to_send) if turns.delay else None,
        rooms=(StreamingDilocoShared, StreamingDilocoLocal),
        inner=inner,
        features=Features(
            readout_period=turns.spacing,
            round_steps=turns.period,
            is_always_open=turns.fragments > 1 or turns.delay > 0,
            is_builtin=True,
            shard_shared=partial(_shard_shared, outer, fragments) if compressor is None else None,
        ),
    )


def _shard_shared(
    outer: optax.GradientTransformation, fragments: int | Layers | PyTree, state: State, cut: Cut
) -> StreamingDilocoShared | None:
    """See `Features.shard_shared`. A leaf whose rows belong to several fragments keeps all of them."""
    whole = _readout(state)
    members = assign_pieces(whole, fragments)
    keeps_rows = {piece.leaf for pieces in members for piece in pieces if piece.rows is not None}
    z: list[Any] = [cut(x, 1 if i in keeps_rows else 0) for i, x in enumerate(state.shared.params)]
    shards = jax.tree.structure(whole).unflatten(z)

    split = partial(jax.eval_shape, partial(split_fragments, members=members))
    if not all(
        map(partial(outer_shards.runs_on_shards, outer), split(whole), split(shards), strict=True)
    ):
        return None
    outer_states = jax.eval_shape(partial(init_outer_states, outer, members=members), shards)
    in_flight = z if state.shared.in_flight else []
    return StreamingDilocoShared(z, outer_states, in_flight, state.shared.residual)


def _bytes_per_step(
    turns: FragmentSchedule,
    fragments: int | Layers | PyTree,
    reducer: reduction.Reducer,
    params: Params,
    step: int,
) -> int:
    p = turns.fragment_to_send(step)
    if p is None:
        return 0
    pieces = piece_shapes(jax.tree.leaves(params), assign_pieces(params, fragments)[p])
    earlier_messages = turns.count_earlier_messages(p, step + turns.lead_steps)
    return reducer.bytes(cached_eval_shape(upcast, pieces), earlier_messages)


def _init(
    params: Params,
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    turns: FragmentSchedule,
    fragments: int | Layers | PyTree,
    reducer: reduction.Reducer,
    keeps_progress: bool,
) -> State:
    """The initial state."""
    leaves = jax.tree.leaves(params)
    members = assign_pieces(params, fragments)
    inner_state = local_init(inner, params)
    outer_states = init_outer_states(outer, params, members)
    in_flight = [jnp.zeros_like(z) for z in leaves] if turns.delay > 1 else []
    compression_states = [reducer.init(piece_deltas(leaves, leaves, pieces)) for pieces in members]

    shared = StreamingDilocoShared(
        leaves, outer_states, in_flight, [residual.shared for residual in compression_states]
    )
    local = StreamingDilocoLocal(
        params,
        inner_state,
        [residual.local for residual in compression_states],
        params if keeps_progress else None,
    )
    return State(jnp.int32(0), shared, local)


Leaves = list[jax.Array]


@dataclass(frozen=True)
class _Exchange:
    """Sends and applies the fragments whose turn it is in one step.

    Attributes:
      outer: the outer optimizer.
      has_moments: whether its updates depend on earlier model deltas.
      reducer: averages the model deltas.
      turns: when each fragment is sent and applied.
      members: the pieces of each fragment.
      structure: the structure of the parameters.
      blend: the weight of the worker's own parameters in a merge.
      state: the state before this step.
      key: the random key of this step.
    """

    outer: optax.GradientTransformation
    has_moments: bool
    reducer: reduction.Reducer
    turns: FragmentSchedule
    members: list[list[Piece]]
    structure: Any
    blend: float
    state: State
    key: jax.Array

    def run_immediately(
        self, step: jax.Array, x: Leaves, local_residual: list[PyTree]
    ) -> tuple[StreamingDilocoShared, Leaves, list[PyTree]]:
        """Sends one fragment and applies it in the same step."""

        def send_and_apply(p: int, carry: PyTree) -> PyTree:
            # Use the carried values and not those of the closure, of which XLA would make copies.
            z, outer_states, x, shared_residual, local_residual = carry
            d = z  # Only the shapes matter: fragment p is overwritten, and no other is read.
            d, shared_residual, local_residual = self._send(
                p, (d, shared_residual, local_residual), x=x, z=z
            )
            z, outer_states, x = self._apply(p, (z, outer_states, x), d=d)
            return z, outer_states, x, shared_residual, local_residual

        z = self.state.shared.params
        outer_states = self.state.shared.outer
        in_flight = self.state.shared.in_flight
        shared_residual = self.state.shared.residual

        branch = self.turns.branch_to_apply(step)
        carry = z, outer_states, x, shared_residual, local_residual
        carry = switch_fragment(branch, self.turns.fragments, send_and_apply, carry)
        z, outer_states, x, shared_residual, local_residual = carry
        return StreamingDilocoShared(z, outer_states, in_flight, shared_residual), x, local_residual

    def run_delayed(
        self,
        step: jax.Array,
        x: Leaves,
        local_residual: list[PyTree],
        *,
        branch: int | jax.Array,
        old_x: Leaves,
        sent_x: Leaves | None,
    ) -> tuple[StreamingDilocoShared, Leaves, list[PyTree]]:
        """Sends the fragment that `branch` selects, and applies one that was sent before."""
        z = self.state.shared.params
        outer_states = self.state.shared.outer
        in_flight = self.state.shared.in_flight
        shared_residual = self.state.shared.residual

        count = self.turns.fragments

        # The message has the parameters before this step's update, so it does not depend on the gradient.
        send = partial(self._send, x=old_x, z=z)
        d = in_flight or [jnp.zeros_like(leaf) for leaf in z]
        d, shared_residual, local_residual = switch_fragment(
            branch, count, send, (d, shared_residual, local_residual)
        )
        if in_flight:
            in_flight = d

        # With a delay of 1, a message arrives at the end of the step that sends it.
        due_branch = branch if self.turns.delay == 1 else self.turns.branch_to_apply(step)
        apply_due = partial(self._apply, d=d, sent_x=sent_x)
        z, outer_states, x = switch_fragment(due_branch, count, apply_due, (z, outer_states, x))
        return StreamingDilocoShared(z, outer_states, in_flight, shared_residual), x, local_residual

    def _send(self, p: int, carry: PyTree, *, x: Leaves, z: Leaves) -> PyTree:
        """d_p = z_p - 1/W sum_j x_jp. The carry is d, and the shared and local state of the compressor."""
        d, shared_residual, local_residual = carry
        pieces = self.members[p]
        if outer_shards.has_shards(z, x):
            d_p = outer_shards.average_deltas(take_pieces(z, pieces), take_pieces(x, pieces))
            return self._put_delta(p, d, d_p), shared_residual, local_residual

        d_ip = piece_deltas(z, x, pieces)
        old_residual = reduction.Residual(shared_residual[p], local_residual[p])
        earlier_messages = self.turns.count_earlier_messages(
            p, self.state.step + self.turns.lead_steps
        )
        d_p, residual = self.reducer.mean(
            d_ip, old_residual, key=self.key, step=earlier_messages, remembered=self.has_moments
        )

        outer_states = self.state.shared.outer
        if jax.tree.leaves(old_residual) and may_skip(outer_states):
            d_p = expose_hidden_nan(d_p, d_ip, outer_states)
            residual = unless_skipped(self._will_skip(p, d_p), residual, old_residual)

        shared_residual = _replace_item(shared_residual, p, residual.shared)
        local_residual = _replace_item(local_residual, p, residual.local)
        return self._put_delta(p, d, d_p), shared_residual, local_residual

    def _apply(self, p: int, carry: PyTree, *, d: Leaves, sent_x: Leaves | None = None) -> PyTree:
        """z_p <- z_p + outer_p(d_p), merged into x_ip. The carry is z, the outer states, and x."""
        z, outer_states, x = carry
        pieces = self.members[p]
        z_p = take_pieces(z, pieces)
        d_p = take_pieces(d, pieces)
        z_p, outer_state = step_pieces(
            self.outer, self.structure, pieces, z_p, d_p, outer_states[p]
        )

        z = put_pieces(z, pieces, z_p)
        z_p = outer_shards.gather_like(z_p, piece_shapes(x, pieces))
        x = merge_pieces(x, pieces, z_p, self.blend, sent_x)
        return z, _replace_item(outer_states, p, outer_state), x

    def _will_skip(self, p: int, d_p: Leaves) -> jax.Array | None:
        """Whether the outer optimizer will skip d_p; its state does not change until d_p arrives."""
        z = self.state.shared.params
        old_states = self.state.shared.outer
        _, new_states, _ = self._apply(p, (z, old_states, z), d=self._put_delta(p, z, d_p))
        return was_skipped(old_states[p], new_states[p])

    def _put_delta(self, p: int, d: Leaves, d_p: Leaves) -> Leaves:
        """Replaces fragment p of d, in the dtypes of d."""
        pieces = self.members[p]
        d_p = [x.astype(d[piece.leaf].dtype) for x, piece in zip(d_p, pieces, strict=True)]
        return put_pieces(d, pieces, d_p)


def _replace_item(items: list[PyTree], index: int, item: PyTree) -> list[PyTree]:
    return [*items[:index], item, *items[index + 1 :]]


def _readout(state: State) -> Params:
    # The EMA of a site reads only the shared state, which has the structure of the parameters there.
    if state.local is None:
        return state.shared.params
    return jax.tree.structure(state.local.params).unflatten(jax.tree.leaves(state.shared.params))


def _synchronization(turns: FragmentSchedule, *, gathers: bool) -> waiting.Synchronization:
    everyone = waiting.everyone(period=turns.spacing, ahead=turns.lead_steps - 1, gathers=gathers)

    def exchange(step: int, workers: int) -> waiting.Exchange | None:
        if step + turns.lead_steps <= turns.delay:
            return None
        return everyone.exchange(step, workers)

    return waiting.Synchronization(exchange, turns.period, start=1, overlaps=turns.delay > 0)


def _resize_fragment_residuals(old: list[PyTree], fresh: list[PyTree]) -> list[PyTree]:
    return [
        resize_residuals(residual, fresh_residual)
        for residual, fresh_residual in zip(old, fresh, strict=True)
    ]
