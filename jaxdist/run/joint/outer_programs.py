"""The jitted programs of an outer step whose mean comes from several sites; see `OuterStep`."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding

from jaxdist import keys, reduction, worker
from jaxdist.algorithms.base import UPDATE, State
from jaxdist.compress import Compressor, Feedback
from jaxdist.compress.base import decode_leaves
from jaxdist.errors import Refused
from jaxdist.execution import frozen, program, state_sharding
from jaxdist.execution.trainer import Trainer
from jaxdist.features.ema import Averaged, WithAverages
from jaxdist.features.partitioned_algorithm import WithStatistics
from jaxdist.run.joint.encoding import encode_delta
from jaxdist.run.joint.robust_votes import robust_sum
from jaxdist.run.joint.sketches import sketch_of_tree
from jaxdist.type_aliases import PyTree

# The keys of values that travel with the model delta but are not differences themselves, such as batch
# statistics.
WITH_VALUES = WithStatistics, WithAverages


class Message(NamedTuple):
    """What a site contributes to an outer step.

    Attributes:
      mean: the mean model delta of the site's workers, compressed if the sites use a compressor.
      schedules: `OuterStep.schedules` of each worker, leaves `[workers]`.
    """

    mean: PyTree
    schedules: list[jax.Array]


class OuterPrograms(NamedTuple):
    """The parts of an outer step; each compiles at its first call.

    Attributes:
      message: `message(state, error=None)` returns the `Message` of this site, whether it is finite, and the
        residual of error feedback (None without feedback). It must be traced before the other programs, which
        need its shapes.
      add: `add(total, mean, weight=1.0, is_same_site=False)` adds the weighted `mean` of a message to
        `total`, which is donated and may be None. With a reducer, `total` is instead a list of one vote per
        site, and consecutive messages of the same site are merged into one vote.
      take: `take(state, total, weight, step=None)` returns the state after the outer step along `total /
        weight`, and donates `state`. `step` is the global training step, if it differs from `state.step`.
      agreed: `agreed(state)` returns what all workers have in common after an outer step.
      follow: `follow(agreed, total, weight, step)` applies an outer step that this site has missed to
        `agreed`.
      rejoin: `rejoin(state, agreed, schedules, step)` returns the state of a site that comes back at `step`;
        donates `state`.
      schedules: `schedules(state)` returns the states of the schedules, as in a `Message`.
      skip: `skip(state, schedules, step)` returns the same state at a later step; donates `state`.
      sketch: `sketch(agreed)` returns a sketch of the outer parameters and the state of the outer optimizer.
      preview: `preview(state, total, weight, step)` returns that sketch after `take`, and changes nothing.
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
    aggregate: Callable[..., tuple[PyTree, float]] = lambda total, weight, _: (total, weight)


class Layout(NamedTuple):
    """The shardings of the arrays of an outer step.

    Attributes:
      of_state: `of_state(state)` returns the shardings that the state keeps. It returns () if each worker has
        one device, because XLA then keeps them by itself.
      shared: `shared(tree)` shards a value that all workers share over the devices of a worker.
      in_worker: `in_worker(function)` runs a function of such values inside a worker, where compressors know
        its devices and work shard by shard.
    """

    of_state: Callable[[State], tuple[NamedSharding, ...]]
    shared: Callable[[PyTree], PyTree]
    in_worker: Callable[[Callable[..., PyTree]], Callable[..., PyTree]]


def outer_programs(
    trainer: Trainer,
    compressor: Compressor | Feedback | None = None,
    *,
    weights: np.ndarray | None = None,
) -> OuterPrograms:
    """The programs of a trainer whose algorithm has an `outer_step`.

    Args:
      compressor: compresses the mean model delta of each site.
      weights: the weights of this site's workers in that mean; None means equal ones.

    Raises:
      Refused: the algorithm has no outer step.
    """
    outer = trainer.algorithm.outer_step
    if outer is None:
        raise Refused(f"{trainer.algorithm!r} has no outer step; write jd.diloco or jd.local_sgd")
    over_workers, rooms = program.mapping(trainer.spec, trainer.mesh), program.STATE_AXES
    layout = _layout(trainer)
    message, add = _messages(trainer, compressor, layout, weights)

    def after(agreed: PyTree, total: PyTree, weight: Any, step: Any) -> PyTree:
        mean = jax.tree.map(lambda x: x / weight.astype(x.dtype), total)
        return outer.step(mean, outer.advance(agreed, step))

    def stepped(state: State, total: PyTree, weight: Any, step: Any) -> State:
        step = state.step if step is None else step
        return outer.restart(after(outer.agreed(state), total, weight, step), state)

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

    take, skip = changing(stepped, None, None, None), changing(skipped, 0, None)
    rejoin = changing(rejoined, None, 0, None)
    follow = jax.jit(lambda *given: layout.shared(over_workers(after, (None,) * 4, None)(*given)))
    agreed = over_workers(outer.agreed, (rooms,), None)
    preview = jax.jit(lambda state, *given: _sketch(follow(agreed(state), *given)))
    programs = OuterPrograms(
        message,
        add,
        take=lambda state, total, weight, step=None: take(
            state, total, float(weight), None if step is None else np.int32(step)
        ),
        agreed=jax.jit(lambda state: layout.shared(agreed(state))),
        follow=lambda old, total, weight, step=0: follow(old, total, float(weight), np.int32(step)),
        rejoin=lambda state, new, schedules, step: rejoin(state, new, schedules, np.int32(step)),
        schedules=jax.jit(over_workers(outer.schedules, (rooms,), 0)),
        skip=lambda state, schedules, step: skip(state, schedules, np.int32(step)),
        sketch=jax.jit(_sketch),
        preview=lambda state, total, weight, step: preview(
            state, total, float(weight), np.int32(step)
        ),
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


def _layout(trainer: Trainer) -> Layout:
    spec, mesh = trainer.spec, trainer.mesh
    if not state_sharding.model_axes(mesh):
        return Layout(lambda state: (), lambda tree: tree, lambda function: function)
    rule = program.sharding_rule(spec, mesh)

    def of_state(state: State) -> tuple[NamedSharding, ...]:
        return state_sharding.shardings_of(
            state, lambda: program.state_shardings(spec, mesh, state, ()), mesh
        )

    def shared(tree: PyTree) -> PyTree:
        where = state_sharding.shardings(
            tree, mesh, annotated=(), rule=rule, local=False, layouts=program.layouts(spec, mesh)
        )
        return jax.lax.with_sharding_constraint(tree, where)

    def in_worker(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
        over_workers = program.mapping(spec, mesh)
        return lambda *args: shared(over_workers(function, (None,) * len(args), None)(*args))

    return Layout(of_state, shared, in_worker)


def _map_delta(function: Callable[..., PyTree], mean: PyTree, *like: PyTree) -> PyTree:
    """Applies a function to the model delta in a message. Statistics are not deltas, and stay exact."""
    if not isinstance(mean, WITH_VALUES):
        return function(mean, *like)
    inside = (x.algorithm for x in like)
    return mean._replace(algorithm=_map_delta(function, mean.algorithm, *inside))


def _delta(mean: PyTree) -> PyTree:
    """The model delta in a message."""
    return _delta(mean.algorithm) if isinstance(mean, WITH_VALUES) else mean


def _is_finite(mean: PyTree) -> jax.Array:
    """Whether a mean can be sent. A mutable array may be infinite, as a mask is."""
    if not isinstance(mean, WITH_VALUES):
        # An update whose square overflows would end the other sites too.
        return jnp.stack([jnp.isfinite(x * x).all() for x in jax.tree.leaves(mean)]).all()
    numbers = (~jnp.isnan(x).any() for x in jax.tree.leaves(mean.statistics))
    return jnp.stack([_is_finite(mean.algorithm), *numbers]).all()


def _messages(
    trainer: Trainer, how: Compressor | Feedback | None, layout: Layout, weights: np.ndarray | None
) -> tuple[Callable[..., Any], Callable[..., PyTree]]:
    """Builds the programs `message` and `add` of `OuterPrograms`."""
    spec, outer = trainer.spec, trainer.algorithm.outer_step
    over_workers = program.mapping(spec, trainer.mesh)
    shapes: list[PyTree] = []  # A compressed payload does not carry the shapes of the model delta.
    compressor = how.compressor if isinstance(how, Feedback) else how

    def of_worker(state: State) -> tuple[PyTree, list[jax.Array]]:
        assert outer is not None
        sent = outer.displacement(state)
        if weights is not None:
            share = jnp.asarray(weights / weights.mean())[worker.index()]
            sent = jax.tree.map(lambda x: share.astype(x.dtype) * x, sent)
        return reduction.mean(sent), outer.schedules(state)

    @jax.jit
    def encoded(state: State, error: PyTree) -> tuple[Message, jax.Array, PyTree]:
        mean, schedules = over_workers(of_worker, (program.STATE_AXES,), (None, 0))(state)
        mean = layout.shared(mean)
        finite = _is_finite(mean)
        shapes[:] = [jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), mean)]
        if how is None:
            return Message(mean, schedules), finite, None
        delta = _delta(mean)
        if isinstance(how, Feedback) and error is not None:
            delta = optax.tree.add_scale(delta, how.decay, error)
        # The key is the same after a restart, and differs between sites.
        key = jax.random.fold_in(keys.key(spec.seed), state.step)
        key = jax.random.fold_in(jax.random.fold_in(key, UPDATE), spec.first)
        payloads, error = layout.in_worker(partial(encode_delta, how))(key, delta)
        return Message(_map_delta(lambda _: payloads, mean), schedules), finite, error

    @partial(jax.jit, keep_unused=True)
    def no_error(state: State) -> PyTree:
        return layout.shared(optax.tree.zeros_like(jax.eval_shape(encoded, state, None)[2]))

    def message(state: State, error: PyTree = None) -> tuple[Message, jax.Array, PyTree]:
        # A residual of None would make the second round compile the compressor again, and be late.
        is_first = error is None and isinstance(how, Feedback)
        return encoded(state, no_error(state) if is_first else error)

    def decoded(mean: PyTree) -> PyTree:
        if compressor is None:
            return mean
        decode = partial(decode_leaves, compressor)
        return layout.in_worker(lambda mean: _map_delta(decode, mean, shapes[0]))(mean)

    def weighted(mean: PyTree, weight: Any) -> PyTree:
        return jax.tree.map(lambda x: weight.astype(x.dtype) * x, decoded(mean))

    @partial(jax.jit, donate_argnums=0)
    def added(total: PyTree, mean: PyTree, weight: Any) -> PyTree:
        return layout.shared(jax.tree.map(jnp.add, total, weighted(mean, weight)))

    first = jax.jit(lambda mean, weight: layout.shared(weighted(mean, weight)))

    def add(total: PyTree, mean: PyTree, weight: float = 1.0, is_same_site: bool = False) -> PyTree:
        return first(mean, weight) if total is None else added(total, mean, weight)

    return message, add
