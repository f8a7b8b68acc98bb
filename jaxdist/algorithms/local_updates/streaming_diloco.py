"""Streaming DiLoCo: sends one fragment of the parameters at a time, and applies it some steps later."""

from collections.abc import Callable
from functools import partial
from typing import Any, Literal, NamedTuple, Never

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import (
    Algorithm,
    Features,
    State,
    Variants,
    apply,
    check_optimizer,
    local_init,
    refuse_others,
)
from jaxdist.algorithms.local_updates.fragments import (
    Layers,
    Piece,
    Turns,
    groups,
    outer_init,
    outer_step,
    piece_deltas,
    piece_shapes,
    put_pieces,
    send,
    switch_fragment,
    with_sent,
)
from jaxdist.algorithms.local_updates.streaming_sites import site_steps
from jaxdist.algorithms.optax_tools.optimizer_states import keeps_moments
from jaxdist.algorithms.optax_tools.skipped_steps import (
    may_skip,
    unless_skipped,
    was_skipped,
    with_hidden_nan,
)
from jaxdist.algorithms.resize_rules import AVERAGED, averaged, by_field, keep_shared, residuals
from jaxdist.communication import reduction
from jaxdist.compress import Compressor, Feedback
from jaxdist.errors import Refused
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.arguments import check_fraction, check_period, is_whole
from jaxdist.worker.precision import widened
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

    rejects_privacy = True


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
    gradient at the same time (docs/studies.md). The sites of `jd.Joint` exchange it in the background.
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
      size(params) / F bytes for float32 parameters. No communication in between, or for the readout. With a
      compressor, its payload instead, as in `all_reduce`.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x["a"] + x["b"] - target) ** 2), {})
      >>> algorithm = jd.streaming_diloco(
      ...     optax.sgd(0.05), optax.sgd(0.7), period=4, fragments=2, delay=1, blend=0.5
      ... )
      >>> trainer = jd.execute(algorithm, loss, workers=4)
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
    turns, keeps = Turns(period, count, delay), merge == "progress" and delay > 0
    made = _streaming(inner, outer, turns, fragments, blend, compressor, keeps)
    sites = site_steps(
        inner, outer, turns=turns, fragments=fragments, blend=blend, keeps_progress=keeps
    )
    return made._replace(outer_step=sites if compressor is None else None)


def _will_skip(
    p: int,
    d: list[jax.Array],
    shared: StreamingDilocoShared,
    pieces: list[Piece],
    applied: Callable[..., Any],
) -> jax.Array | None:
    """Whether the outer optimizer will skip this delta; its state does not change until the delta arrives."""
    z = shared.params
    d = [x.astype(z[i].dtype) for x, (i, _) in zip(d, pieces, strict=True)]
    _, after, _ = applied(p, (z, shared.outer, z), put_pieces(z, pieces, d))
    return was_skipped(shared.outer[p], after[p])


def _streaming(
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    turns: Turns,
    fragments: int | Layers | PyTree,
    blend: float,
    compressor: Compressor | Feedback | None,
    keeps_progress: bool,
) -> Algorithm:
    reducer = reduction.reducer(compressor)

    def update(grads, state: State, *, key, value, objective, branch=None) -> State:
        x, local_residual = worker.vary(state.local.params), worker.vary(state.local.residual)
        members = groups(x, fragments)
        start, structure = jax.tree.flatten(x)
        moved, inner_state = apply(
            inner, grads, state.local.inner, x, value=value, objective=objective
        )
        x = jax.tree.leaves(worker.vary(moved))
        step = state.step + 1
        remembered = keeps_moments(outer, moved)

        def mean(p: int, tree: list[jax.Array], residual: reduction.Residual):
            count = turns.means_before(p, state.step + turns.early)
            d, new = reducer.mean(tree, residual, key=key, step=count, remembered=remembered)
            if not (jax.tree.leaves(residual) and may_skip(state.shared.outer)):
                return d, new
            d = with_hidden_nan(d, tree, state.shared.outer)
            skipped = _will_skip(p, d, state.shared, members[p], applied)
            return d, unless_skipped(skipped, new, residual)

        sent = partial(send, z=state.shared.params, members=members, mean=mean)
        applied = partial(
            outer_step, outer=outer, structure=structure, members=members, blend=blend
        )
        kept, merge = state.local.sent, applied
        if turns.delay:
            now = turns.sent(state.step) if branch is None else branch
            if keeps_progress:
                kept = with_sent(now, members, kept, structure.unflatten(start))
                merge = partial(applied, sent=jax.tree.leaves(kept))
            # Sends the parameters before this step's update, so that the exchange does not depend on the
            # gradient.
            sent = partial(sent, x=start)
            shared, x, local_residual = _delayed_exchange(
                turns, step, now, state.shared, x, local_residual, sent, merge
            )
        else:
            shared, x, local_residual = _immediate_exchange(
                turns, step, state.shared, x, local_residual, sent, applied
            )
        local = StreamingDilocoLocal(structure.unflatten(x), inner_state, local_residual, kept)
        return State(step, shared, local)

    return Algorithm(
        name="streaming_diloco",
        init=lambda params: _initial_state(
            params, inner, outer, turns, fragments, reducer, keeps_progress
        ),
        gradient_at=lambda state: state.local.params,
        update=update,
        readout=_readout,
        bytes_per_step=partial(_bytes_per_step, turns, fragments, reducer),
        resize=keep_shared(
            by_field(params=averaged, inner=averaged, residual=_each_residual, sent=averaged),
            AVERAGED.summary,
        ),
        synchronization=_synchronization(turns, gathers=reducer.gathers),
        variants=Variants(turns.fragments + 1, turns.sent) if turns.delay else None,
        rooms=(StreamingDilocoShared, StreamingDilocoLocal),
        inner=inner,
        features=Features(readout_period=turns.spacing),
    )


def _bytes_per_step(
    turns: Turns, fragments: Any, reducer: reduction.Reducer, params: Params, step: int
) -> int:
    if (p := turns.sent_after(step)) is None:
        return 0
    pieces = piece_shapes(jax.tree.leaves(params), groups(params, fragments)[p])
    return reducer.bytes(
        cached_eval_shape(widened, pieces), turns.means_before(p, step + turns.early)
    )


def _initial_state(
    params: Params,
    inner: optax.GradientTransformation,
    outer: optax.GradientTransformation,
    turns: Turns,
    fragments: int | Layers | PyTree,
    reducer: reduction.Reducer,
    keeps_progress: bool,
) -> State:
    """The initial state."""
    leaves = jax.tree.leaves(params)
    members = groups(params, fragments)
    inner_state, outer_states = local_init(inner, params), outer_init(outer, params, members)
    in_flight = [jnp.zeros_like(z) for z in leaves] if turns.delay > 1 else []
    residuals = [reducer.init(piece_deltas(leaves, leaves, which)) for which in members]
    shared = StreamingDilocoShared(
        leaves, outer_states, in_flight, [residual.shared for residual in residuals]
    )
    local = StreamingDilocoLocal(
        params,
        inner_state,
        [residual.local for residual in residuals],
        params if keeps_progress else None,
    )
    return State(jnp.int32(0), shared, local)


def _delayed_exchange(
    turns: Turns,
    step: jax.Array,
    now: Any,
    shared: StreamingDilocoShared,
    x: list[jax.Array],
    local_residual: list[PyTree],
    sent: Callable[..., Any],
    applied: Callable[..., Any],
) -> tuple[StreamingDilocoShared, list[jax.Array], list[PyTree]]:
    """Sends the fragment that `now` selects, and applies one that was sent before."""
    z, outer_states, in_flight, shared_residual = shared
    d = in_flight or [jnp.zeros_like(leaf) for leaf in z]
    d, shared_residual, local_residual = switch_fragment(
        now, turns.fragments, sent, (d, shared_residual, local_residual)
    )
    due = now if turns.delay == 1 else turns.applied(step)
    z, outer_states, x = switch_fragment(
        due, turns.fragments, partial(applied, d=d), (z, outer_states, x)
    )
    in_flight = d if in_flight else []
    return StreamingDilocoShared(z, outer_states, in_flight, shared_residual), x, local_residual


def _immediate_exchange(
    turns: Turns,
    step: jax.Array,
    shared: StreamingDilocoShared,
    x: list[jax.Array],
    local_residual: list[PyTree],
    sent: Callable[..., Any],
    applied: Callable[..., Any],
) -> tuple[StreamingDilocoShared, list[jax.Array], list[PyTree]]:
    """Sends one fragment and applies it in the same step."""
    z, outer_states, in_flight, shared_residual = shared

    def both(p: int, carry: Any) -> Any:
        # Use the carried values and not those of the closure, of which XLA would make copies.
        z, outer_states, x, shared_residual, local_residual = carry
        d, shared_residual, local_residual = sent(p, (z, shared_residual, local_residual), x, z=z)
        return *applied(p, (z, outer_states, x), d), shared_residual, local_residual

    carry = z, outer_states, x, shared_residual, local_residual
    due = turns.applied(step)
    new, outer_states, moved, shared_residual, local_residual = switch_fragment(
        due, turns.fragments, both, carry
    )
    return (
        StreamingDilocoShared(new, outer_states, in_flight, shared_residual),
        moved,
        local_residual,
    )


def _readout(state: State) -> Params:
    if (
        state.local is None
    ):  # The EMA of a site reads only the shared state, which has the structure there.
        return state.shared.params
    return jax.tree.structure(state.local.params).unflatten(jax.tree.leaves(state.shared.params))


def _synchronization(turns: Turns, *, gathers: bool) -> waiting.Synchronization:
    everyone = waiting.everyone(period=turns.spacing, ahead=turns.early - 1, gathers=gathers)

    def exchange(step: int, workers: int) -> waiting.Exchange | None:
        return everyone.exchange(step, workers) if step + turns.early > turns.delay else None

    return waiting.Synchronization(exchange, turns.period, start=1, overlaps=turns.delay > 0)


def _each_residual(old: list[PyTree], fresh: list[PyTree]) -> list[PyTree]:
    return [residuals(kept, new) for kept, new in zip(old, fresh, strict=True)]
