"""The jitted programs of an outer step whose mean comes from several jobs; see `OuterStep`."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding

from jaxdist import keys, reduction
from jaxdist.algorithms.base import UPDATE, State
from jaxdist.compress import Compressor, Feedback
from jaxdist.compress.base import decode_leaves, encode_leaves
from jaxdist.errors import Refused
from jaxdist.execution import program, state_sharding
from jaxdist.execution.trainer import Trainer
from jaxdist.features.untrained import WithStatistics
from jaxdist.reduction import robust, shards
from jaxdist.reduction.shares import combined

PyTree = Any


class Message(NamedTuple):
    """What a job contributes to an outer step.

    Attributes:
      mean: of the displacements of its workers, compressed if the jobs compress it.
      schedules: `OuterStep.schedules` of each worker, leaves `[workers]`.
    """

    mean: PyTree
    schedules: list[jax.Array]


class OuterPrograms(NamedTuple):
    """The parts of an outer step; each compiles at its first call.

    Attributes:
      message: `message(state, error=None)` -> the `Message` of this job, whether all its numbers are finite,
        and the `error` of compression for the next one, None without feedback. Call it before the others:
        they need its shapes.
      add: `add(total, mean, weight=1.0)` -> the sum with the weighted `mean` of a message; donates `total`,
        which may be None. With a reducer `total` is a list of the messages instead.
      take: `take(state, total, weight)` -> the state after the outer step along `total / weight`; donates
        `state`.
      agreed: `agreed(state)` -> what all workers have in common after an outer step.
      follow: `follow(agreed, total, weight)` -> the same after another outer step, for a job that missed it.
      rejoin: `rejoin(state, agreed, schedules, step)` -> the state of a job that comes back at `step`;
        donates `state`.
    """

    message: Callable[..., tuple[Message, jax.Array, PyTree]]
    add: Callable[..., PyTree]
    take: Callable[[State, PyTree, float], State]
    agreed: Callable[[State], PyTree]
    follow: Callable[[PyTree, PyTree, float], PyTree]
    rejoin: Callable[[State, PyTree, list[jax.Array], int], State]


class Layout(NamedTuple):
    """Where the arrays of an outer step are.

    Attributes:
      of_state: `of_state(state)` -> the shardings that the state keeps; (): a worker has one device, and XLA
        keeps them.
      shared: `shared(tree)` -> what all workers have in common, split over the devices of a worker.
    """

    of_state: Callable[[State], tuple[NamedSharding, ...]]
    shared: Callable[[PyTree], PyTree]


def outer_programs(
    trainer: Trainer, compressor: Compressor | Feedback | None = None, *, by_mean: bool = False
) -> OuterPrograms:
    """The programs of a trainer whose algorithm has an `outer_step`.

    Args:
      trainer: of the run.
      compressor: compresses the mean displacement of each job.
      by_mean: whether to leave out the method's reducer.

    Raises:
      Refused: the algorithm has no outer step.
    """
    outer = trainer.algorithm.outer_step
    if outer is None:
        raise Refused(f"{trainer.algorithm!r} has no outer step; write jd.diloco or jd.local_sgd")
    over_workers, rooms = program.mapping(trainer.spec, trainer.mesh), program.ROOMS
    layout = _layout(trainer)
    message, add = _messages(trainer, compressor, layout)

    def mean_of(total: PyTree, weight: Any) -> PyTree:
        return jax.tree.map(lambda x: x / weight.astype(x.dtype), total)

    def stepped(state: State, mean: PyTree) -> State:
        return outer.restart(outer.step(mean, outer.agreed(state)), state)

    def rejoined(state: State, agreed: PyTree, schedules: list[jax.Array], step: Any) -> State:
        new = outer.restart(agreed, outer.with_schedules(schedules, state))
        return new._replace(step=step)

    @partial(jax.jit, static_argnums=0, donate_argnums=1)
    def take(where: Any, state: State, total: PyTree, weight: Any) -> State:
        new = over_workers(stepped, (rooms, None), rooms)(state, mean_of(total, weight))
        return program.constrain_shardings(new, where)

    @jax.jit
    def follow(agreed: PyTree, total: PyTree, weight: Any) -> PyTree:
        step = over_workers(outer.step, (None, None), None)
        return layout.shared(step(mean_of(total, weight), agreed))

    @partial(jax.jit, static_argnums=0, donate_argnums=1)
    def rejoin(where: Any, state: State, *given: Any) -> State:
        new = over_workers(rejoined, (rooms, None, 0, None), rooms)(state, *given)
        return program.constrain_shardings(new, where)

    agreed = over_workers(outer.agreed, (rooms,), None)
    programs = OuterPrograms(
        message,
        add,
        take=lambda state, total, weight: take(layout.of_state(state), state, total, float(weight)),
        agreed=jax.jit(lambda state: layout.shared(agreed(state))),
        follow=lambda agreed, total, weight: follow(agreed, total, float(weight)),
        rejoin=lambda state, agreed, schedules, step: rejoin(
            layout.of_state(state), state, agreed, schedules, np.int32(step)
        ),
    )
    if by_mean or outer.reducer is None:
        return programs
    return _guarded(programs, outer.reducer, over_workers)


def _guarded(
    plain: OuterPrograms, rule: reduction.Robust, over_workers: Callable[..., Any]
) -> OuterPrograms:
    """The programs with a robust rule in place of the mean; each worker keeps its share of every message."""
    share = jax.jit(over_workers(shards.share, (None,), 0))

    def of_worker(each: list[PyTree], weights: jax.Array, agreed: PyTree) -> PyTree:
        stacked = jax.tree.map(lambda *x: jnp.stack(x), *each)
        if not isinstance(agreed, WithStatistics):
            return combined(rule, stacked, weights, agreed.params, agreed.residual)
        # Statistics are no changes, so that no norm bounds them.
        statistics = combined(robust.median(), stacked.statistics, weights, agreed.statistics, ())
        return WithStatistics(
            of_worker([x.algorithm for x in each], weights, agreed.algorithm), statistics
        )

    reduce = jax.jit(over_workers(of_worker, (0, None, None), None))

    def result(total: list[tuple[PyTree, float]], agreed: PyTree) -> PyTree:
        return reduce([x for x, _ in total], np.array([weight for _, weight in total]), agreed)

    def add(total: Any, mean: PyTree, weight: float = 1.0) -> Any:
        return [*(total or []), (share(plain.add(None, mean)), float(weight))]

    return plain._replace(
        add=add,
        take=lambda state, total, _: plain.take(state, result(total, plain.agreed(state)), 1.0),
        follow=lambda agreed, total, _: plain.follow(agreed, result(total, agreed), 1.0),
    )


def _layout(trainer: Trainer) -> Layout:
    spec, mesh = trainer.spec, trainer.mesh
    if not state_sharding.model_axes(mesh):
        return Layout(lambda state: (), lambda tree: tree)
    rule = program.sharding_rule(spec, mesh)

    def of_state(state: State) -> tuple[NamedSharding, ...]:
        return state_sharding.lies(
            state, lambda: program.state_shardings(spec, mesh, state, ()), mesh
        )

    def shared(tree: PyTree) -> PyTree:
        where = state_sharding.shardings(tree, mesh, annotated=(), rule=rule, local=False)
        return jax.lax.with_sharding_constraint(tree, where)

    return Layout(of_state, shared)


def _of_changes(function: Callable[..., PyTree], mean: PyTree, *like: PyTree) -> PyTree:
    """Applies a function to the displacement in a mean; statistics are no changes, and stay exact."""
    if not isinstance(mean, WithStatistics):
        return function(mean, *like)
    inside = (x.algorithm for x in like)
    return mean._replace(algorithm=function(mean.algorithm, *inside))


def _messages(
    trainer: Trainer, how: Compressor | Feedback | None, layout: Layout
) -> tuple[Callable[..., Any], Callable[..., PyTree]]:
    """`message` and `add` of `OuterPrograms`."""
    spec, outer = trainer.spec, trainer.algorithm.outer_step
    over_workers = program.mapping(spec, trainer.mesh)
    shapes: list[PyTree] = []  # of the displacement, which a payload does not tell
    compressor = how.compressor if isinstance(how, Feedback) else how

    def of_worker(state: State) -> tuple[PyTree, list[jax.Array]]:
        assert outer is not None
        return reduction.mean(outer.displacement(state)), outer.schedules(state)

    @jax.jit
    def message(state: State, error: PyTree = None) -> tuple[Message, jax.Array, PyTree]:
        mean, schedules = over_workers(of_worker, (program.ROOMS,), (None, 0))(state)
        mean = layout.shared(mean)
        finite = jnp.stack([jnp.isfinite(x).all() for x in jax.tree.leaves(mean)]).all()
        shapes[:] = [jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), mean)]
        if compressor is None:
            return Message(mean, schedules), finite, None
        if isinstance(how, Feedback) and error is not None:
            mean = optax.tree.add_scale(mean, how.decay, error)
        # The same at every start of this job, and different in each job.
        key = jax.random.fold_in(keys.key(spec.seed), state.step)
        key = jax.random.fold_in(jax.random.fold_in(key, UPDATE), spec.first)
        payload = _of_changes(partial(encode_leaves, compressor, key), mean)
        if isinstance(how, Feedback):
            error = layout.shared(optax.tree.sub(mean, decoded(payload)))
        return Message(payload, schedules), finite, error

    def decoded(mean: PyTree) -> PyTree:
        if compressor is None:
            return mean
        return _of_changes(partial(decode_leaves, compressor), mean, shapes[0])

    def weighted(mean: PyTree, weight: Any) -> PyTree:
        return jax.tree.map(lambda x: weight.astype(x.dtype) * x, decoded(mean))

    @partial(jax.jit, donate_argnums=0)
    def added(total: PyTree, mean: PyTree, weight: Any) -> PyTree:
        return layout.shared(jax.tree.map(jnp.add, total, weighted(mean, weight)))

    first = jax.jit(lambda mean, weight: layout.shared(weighted(mean, weight)))

    def add(total: PyTree, mean: PyTree, weight: float = 1.0) -> PyTree:
        return first(mean, weight) if total is None else added(total, mean, weight)

    return message, add
