"""The jitted programs of an outer step whose mean comes from several sites; see `OuterStep`."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.ema import Averaged
from jaxdist.algorithms.features.partitioned_algorithm import WithStatistics
from jaxdist.compress import Compressor, Feedback
from jaxdist.errors import Refused
from jaxdist.execution import frozen, program
from jaxdist.execution.trainer import Trainer
from jaxdist.sites.exchange import slicing
from jaxdist.sites.exchange.message_programs import (
    WITH_VALUES,
    Coding,
    Message,
    layout_of,
    message_programs,
)
from jaxdist.sites.exchange.robust_votes import robust_sum
from jaxdist.sites.exchange.sketches import sketch_of_tree
from jaxdist.type_aliases import PyTree


class OuterPrograms(NamedTuple):
    """The parts of an outer step; each compiles at its first call.

    Attributes:
      message: `message(state, error=None, step=None)` returns the `Message` of this site, whether it is
        finite, and the residual of error feedback (None without feedback). `step` seeds a random compressor
        in place of `state.step`. It must be traced before the other programs, which need its shapes.
      add: `add(total, mean, weight=1.0, is_same_site=False)` adds the weighted `mean` of a message to
        `total`, which is donated and may be None. With a reducer, `total` instead collects one vote per
        site, and consecutive messages of the same site are merged into one vote.
      take: `take(state, total, weight, step=None)` returns the state after the outer step along `total /
        weight`, and donates `state`. `step` is the global training step, if it differs from `state.step`.
        With `with_statistics=False` the site keeps its own batch statistics.
      agreed: `agreed(state)` returns what all workers have in common after an outer step.
      follow: `follow(agreed, total, weight, step)` applies an outer step that this site has missed to
        `agreed`.
      rejoin: `rejoin(state, agreed, schedules, step)` returns the state of a site that comes back at `step`;
        donates `state`.
      schedules: `schedules(state)` returns the states of the schedules, as in a `Message`.
      skip: `skip(state, schedules, step)` returns the same state at a later step; donates `state`.
      sketch: `sketch(state or agreed)` sketches the outer parameters and the state of the outer optimizer.
      preview: `preview(state, total, weight, step)` returns that sketch after `take`, and changes nothing.
      slice_format: `slice_format()` returns what the owner of a slice has to know.
      cut: `cut(state, parts)` returns the leaves of `agreed(state)` in slices.
      uncut: `uncut(state, leaves)` returns that `agreed` again.
      aggregate: `aggregate(total, weight, state or agreed)` returns the `total` and `weight` for `take` and
        `follow`, from those of `add`. It applies the reducer, if there is one.
    """

    message: Callable[..., tuple[Message, jax.Array, PyTree]]
    add: Callable[..., PyTree]
    take: Callable[..., State]
    agreed: Callable[[State], PyTree]
    follow: Callable[..., PyTree]
    rejoin: Callable[[State, PyTree, list[jax.Array], int], State]
    schedules: Callable[[State], list[jax.Array]]
    skip: Callable[[State, list[jax.Array], int], State]
    sketch: Callable[[PyTree], jax.Array]
    preview: Callable[[State, PyTree, float, int], jax.Array]
    slice_format: Callable[[], slicing.SliceFormat]
    cut: Callable[[State, int], list[jax.Array]]
    uncut: Callable[[State, list[jax.Array]], PyTree]
    aggregate: Callable[..., tuple[PyTree, float]] = lambda total, weight, _: (total, weight)


def outer_programs(
    trainer: Trainer,
    compressor: Compressor | Feedback | None = None,
    *,
    weights: np.ndarray | None = None,
    fragment: int | None = None,
    slices: int = 0,
) -> OuterPrograms:
    """The programs of a trainer whose algorithm has an `outer_step`.

    Args:
      compressor: compresses the mean model delta of each site.
      weights: the weights of this site's workers in that mean; None means equal ones.
      fragment: the fragment of a streaming algorithm; None means the whole model.
      slices: the number of slices of a message; 0 leaves it whole.

    Raises:
      Refused: the algorithm has no outer step.
    """
    outer = trainer.algorithm.outer_step
    if outer is None:
        raise Refused(f"{trainer.algorithm!r} has no outer step; write jd.diloco or jd.local_sgd")
    outer = outer if fragment is None else outer.fragments[fragment]
    over_workers, rooms = program.mapping(trainer.spec, trainer.mesh), program.STATE_AXES
    layout = layout_of(trainer)
    coding = Coding(trainer, compressor, layout, slices)
    message, add = message_programs(trainer, outer, coding, layout, weights)

    def after(agreed: PyTree, total: PyTree, weight: Any, step: Any) -> PyTree:
        mean = jax.tree.map(lambda x: x / weight.astype(x.dtype), total)
        return outer.step(mean, outer.advance(agreed, step))

    def stepped(state: State, total: PyTree, weight: Any, step: Any, with_statistics: Any) -> State:
        new = after(old := outer.agreed(state), total, weight, state.step if step is None else step)
        if isinstance(new, WithStatistics):
            new = new._replace(
                statistics=optax.tree.where(with_statistics, new.statistics, old.statistics)
            )
        return outer.restart(new, state)

    def skipped(state: State, schedules: list[jax.Array], step: Any) -> State:
        return outer.with_schedules(schedules, state)._replace(step=step)

    def rejoined(state: State, agreed: PyTree, schedules: list[jax.Array], step: Any) -> State:
        return outer.restart(agreed, outer.with_schedules(schedules, state))._replace(step=step)

    def changing(function: Callable[..., State], *axes: int | None) -> Callable[..., State]:
        def changed(where: Any, state: State, *given: Any) -> tuple[State, None]:
            new = over_workers(function, (rooms, *axes), rooms)(state, *given)
            return program.constrain_shardings(new, where), None

        jitted = frozen.donating_the_rest(changed, layout.of_state)
        return lambda state, *given: jitted(state, *given)[0]

    take, skip = changing(stepped, *[None] * 4), changing(skipped, 0, None)
    rejoin = changing(rejoined, None, 0, None)
    follow = jax.jit(lambda *given: layout.shared(over_workers(after, (None,) * 4, None)(*given)))
    agreed = over_workers(outer.agreed, (rooms,), None)
    preview = jax.jit(lambda state, *given: _sketch(follow(agreed(state), *given)))
    programs = OuterPrograms(
        message,
        add,
        take=lambda state, total, weight, step=None, with_statistics=True: take(
            state, total, float(weight), None if step is None else np.int32(step), with_statistics
        ),
        agreed=jax.jit(lambda state: layout.shared(agreed(state))),
        follow=lambda old, total, weight, step=0: follow(old, total, float(weight), np.int32(step)),
        rejoin=lambda state, new, schedules, step: rejoin(state, new, schedules, np.int32(step)),
        schedules=jax.jit(over_workers(outer.schedules, (rooms,), 0)),
        skip=lambda state, schedules, step: skip(state, schedules, np.int32(step)),
        sketch=jax.jit(lambda x: _sketch(agreed(x) if isinstance(x, State) else x)),
        preview=lambda state, total, weight, step: preview(
            state, total, float(weight), np.int32(step)
        ),
        slice_format=coding.slice_format,
        cut=jax.jit(
            lambda state, parts: coding.cut(layout.shared(agreed(state)), parts), static_argnums=1
        ),
        uncut=jax.jit(lambda state, leaves: coding.uncut(leaves, jax.eval_shape(agreed, state))),
    )
    if outer.reducer is None:
        return programs
    vote, aggregate = robust_sum(
        outer.reducer, over_workers, decoded=partial(add, None), agreed_of=programs.agreed
    )
    return programs._replace(add=vote, aggregate=aggregate)


def _sketch(agreed: PyTree) -> jax.Array:
    """Statistics and averages are left out. They forget a difference, and their size could hide one."""
    is_wrapped = isinstance(agreed, (Averaged, *WITH_VALUES))
    return _sketch(agreed.algorithm) if is_wrapped else sketch_of_tree(agreed)
