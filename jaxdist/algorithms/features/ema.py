"""The exponential moving average (EMA) of the model, for any algorithm."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms import resize_rules
from jaxdist.algorithms.base import Algorithm, MeanReadout, OuterStep, State
from jaxdist.algorithms.features import lags
from jaxdist.algorithms.features.wrapping import wrapped, wrapper
from jaxdist.algorithms.optax_tools.accumulation import accumulates_gradients
from jaxdist.communication import reduction
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params
from jaxdist.utils.arguments import check_count, is_part
from jaxdist.utils.result_warnings import warn
from jaxdist.worker.precision import widened


class Averaged(NamedTuple):
    """The shared or the local state of an algorithm with an EMA.

    Attributes:
      algorithm: the state of the wrapped algorithm.
      average: like the parameters, in at least float32; None in the part that does not hold it.
      gap: the EMA of this worker's term of a `MeanReadout` minus its own parameters; otherwise None.
      since: in the shared state of a site of `jd.Joint`, the step of `average`; otherwise None.
    """

    algorithm: Any
    average: Params
    gap: Params = None
    since: Any = None


class WithAverages(NamedTuple):
    """What sites exchange or have in common after an outer step, if each worker has its own EMA.

    Attributes:
      algorithm: the value of the wrapped algorithm.
      statistics: the EMA without the term of the current step, which the outer step changes.
    """

    algorithm: Any
    statistics: Any


@wrapper()
def averaged(algorithm: Algorithm, *, decay: float, decay_steps: int | None = None) -> Algorithm:
    """EMA: evaluates and deploys the exponential moving average of an algorithm's readouts r_t.

        a_t = decay a_(t-1) + (1 - decay) r_t,   a_0 = r_0

    Training is unchanged; `trainer.readout`, the evaluations of a run and `jaxdist export` use a_t. If all
    workers share the readout there is one copy of it. Otherwise, as under `jd.gossip`, each worker averages
    its own parameters, and the readout is the mean over workers. Batch statistics and personal parameters are
    averaged with the same decay, so that they fit the weights. The model of each worker is averaged too: with
    one copy, it is a_t plus the worker's distance from r_t.

    The initial parameters keep the weight decay^t: train for several times 1 / (1 - decay) steps. A mutable
    number that was once infinite, such as a running minimum, is read as it is.

    The sites of `jd.Joint` all have the same EMA, also after one has missed rounds. With `jd.local_sgd` they
    exchange it, which doubles their messages.

    Args:
      algorithm: any algorithm.
      decay: at least 0 and below 1, for example 0.999.
      decay_steps: the number of steps over which `decay` applies once; each of them uses
        `decay ** (1 / decay_steps)`. With `optax.MultiSteps(optimizer, k)`, write k for one decay an update.
        None means 1, and warns of such an optimizer.

    Returns:
      An `Algorithm`. Both its shared state and the state of each worker are an `Averaged`.

    Raises:
      Refused: `decay` or `decay_steps` is out of range.

    Communication:
      The same as the algorithm's.

    Example:
      >>> import jax.numpy as jnp, optax, jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 2), {})
      >>> trainer = jd.execute(jd.averaged(jd.all_reduce(optax.sgd(0.5)), decay=0.75), loss, workers=2)
      >>> state, _ = trainer.step(trainer.init(jnp.zeros(())), jnp.array([3.0, 5.0]))
      >>> trainer.gradient_at(state).tolist(), trainer.readout(state).item()
      ([4.0, 4.0], 1.0)

    References:
      Polyak, Juditsky, Acceleration of Stochastic Approximation by Averaging, 1992. Morales-Brotons et al.,
      Exponential Moving Average of Weights in Deep Learning, TMLR 2024. arXiv:2411.18704
    """
    _check(algorithm, decay)
    if decay_steps is not None:
        decay = decay ** (1 / check_count("decay_steps", decay_steps))
    point_of = algorithm.evaluated_at or algorithm.gradient_at
    term_of = algorithm.readout.term if isinstance(algorithm.readout, MeanReadout) else None

    def gap_of(state: State) -> Params:
        return term_of and optax.tree.sub(*widened((term_of(state), point_of(state))))

    def init(params: Params) -> State:
        state = algorithm.init(params)
        if decay_steps is None and decay > 0:
            _warn_of_accumulation(algorithm, params)
        if sends_nothing(algorithm.readout, state):
            return _wrap(state, widened(algorithm.readout(state)), None)
        return _wrap(state, None, *worker.vary((widened(point_of(state)), gap_of(state))))

    def stepped(state: State, new: State) -> State:
        def moved(average: Params, now: Params) -> Params:
            return jax.tree.map(lambda a, r: a + (1 - decay) * (r - a), average, widened(now))

        if state.shared.average is not None:
            return _wrap(new, moved(state.shared.average, algorithm.readout(new)), None)
        kept = moved((state.local.average, state.local.gap), (point_of(new), gap_of(new)))
        return _wrap(new, None, *worker.vary(kept))

    def current(shared: Averaged, step: Any) -> Params:
        return _current(algorithm, decay, shared, step)

    def terms(state: State) -> Any:
        return widened((point_of(state), gap_of(state)))

    def readout(state: State) -> Params:
        inside, local = _unwrap(state), state.local
        if state.shared.average is not None:
            return _cast_like(current(state.shared, state.step), point_of(inside))
        average = optax.tree.add(local.average, local.gap) if term_of else local.average
        # Adding the mean lag keeps decay=0 exact, also for a readout that is not the mean of its terms.
        lag = reduction.mean(optax.tree.sub(average, widened((term_of or point_of)(inside))))
        return lags.averages(algorithm.readout(inside), lag)

    def evaluated_at(state: State) -> Params:
        point = point_of(_unwrap(state))
        if state.local.average is not None:
            return _cast_like(state.local.average, point)
        now = algorithm.readout(_unwrap(state))
        moved = jax.tree.map(
            lambda a, x, r: a if x is r else a + (widened(x) - widened(r)),
            *(current(state.shared, state.step), point, now),
        )
        return _cast_like(moved, point)

    outer, features = algorithm.outer_step, algorithm.features._replace(decay=decay)
    if outer is not None and algorithm.features.decay is not None:
        outer, features = (
            None,
            features._replace(not_joint="sites keep one EMA; leave out the other"),
        )
    return wrapped(algorithm, _unwrap, stepped=stepped, resized=_resized)._replace(
        init=init,
        readout=readout,
        evaluated_at=evaluated_at,
        restart_at=lambda state: (algorithm.restart_at or algorithm.readout)(_unwrap(state)),
        rooms=algorithm.rooms and (Averaged, Averaged),
        features=features,
        outer_step=outer
        and outer.lifted(lambda x: _outer_step(algorithm, x, decay, stepped, terms)),
    )


def _current(algorithm: Algorithm, decay: float, shared: Averaged, step: Any) -> Params:
    """The shared EMA at a step. A site stores that of its last outer step; its readout is constant since."""
    if shared.since is None:
        return shared.average
    steps, now = step - shared.since, _shared_readout(algorithm, shared)

    def later(average: jax.Array, r: jax.Array) -> jax.Array:
        return r + decay ** steps.astype(average.dtype) * (average - r)

    return jax.tree.map(later, shared.average, now)


def _shared_readout(algorithm: Algorithm, shared: Averaged) -> Params:
    return widened(algorithm.readout(State(shared.since, shared.algorithm, None)))


def _outer_step(
    algorithm: Algorithm,
    outer: OuterStep,
    decay: float,
    stepped: Callable[[State, State], State],
    terms: Callable[[State], Any],
) -> OuterStep:
    """Adds the EMA to an outer step. Sites compute a shared EMA themselves, and exchange per-worker ones.

    Args:
      algorithm: the wrapped algorithm.
      outer: its outer step.
      decay: the weight of the previous average in each step.
      stepped: see `wrapped`.
      terms: `terms(state)` -> what a worker adds to its `average` and `gap`, from the state of the algorithm.
    """

    def changed(state: State, new: State) -> State:
        shared, local = state.shared._replace(algorithm=new.shared), state.local
        return State(new.step, shared, local._replace(algorithm=new.local))

    def update(grads: Params, state: State, **given: Any) -> State:
        new = outer.update(grads, _unwrap(state), **given)
        return (stepped if state.shared.average is None else changed)(state, new)

    def earlier(state: State) -> Any:
        kept = state.local.average, state.local.gap
        return optax.tree.add_scale(kept, decay - 1, terms(_unwrap(state)))

    def displacement(state: State) -> Any:
        inner = outer.displacement(_unwrap(state))
        return WithAverages(inner, earlier(state)) if state.shared.average is None else inner

    def agreed(state: State) -> Any:
        inner = outer.agreed(_unwrap(state))
        if state.shared.average is None:
            return WithAverages(inner, reduction.mean(earlier(state)))
        return state.shared._replace(algorithm=inner)

    def restart(new: Any, state: State) -> State:
        inner = outer.restart(new.algorithm, _unwrap(state))
        if isinstance(new, Averaged):
            return changed(state._replace(shared=new), inner)
        kept = optax.tree.add_scale(worker.vary(new.statistics), 1 - decay, terms(inner))
        return _wrap(inner, None, *kept)

    def start(state: State) -> State:
        state = changed(state, outer.start(_unwrap(state)))
        since = None if state.shared.average is None else jnp.zeros_like(state.step)
        return state._replace(shared=state.shared._replace(since=since))

    return outer._replace(
        update=update,
        displacement=displacement,
        agreed=agreed,
        step=partial(_step, algorithm, outer, decay),
        restart=restart,
        schedules=lambda state: outer.schedules(_unwrap(state)),
        with_schedules=lambda x, state: changed(state, outer.with_schedules(x, _unwrap(state))),
        advance=partial(_advance, algorithm, decay),
        start=start,
    )


def _advance(algorithm: Algorithm, decay: float, agreed: Any, step: jax.Array) -> Any:
    if not isinstance(agreed, Averaged):
        return agreed
    return agreed._replace(average=_current(algorithm, decay, agreed, step), since=step)


def _step(algorithm: Algorithm, outer: OuterStep, decay: float, mean: Any, agreed: Any) -> Any:
    """`OuterStep.step`: the term of this step in the EMA is the readout after it."""
    if isinstance(agreed, WithAverages):
        return WithAverages(outer.step(mean.algorithm, agreed.algorithm), mean.statistics)
    new = agreed._replace(algorithm=outer.step(mean, agreed.algorithm))
    change = optax.tree.sub(*(_shared_readout(algorithm, x) for x in (new, agreed)))
    return new._replace(average=optax.tree.add_scale(agreed.average, 1 - decay, change))


def _resized(state: State, fresh: State, new: State) -> State:
    old, first = ((x.local.average, x.local.gap) for x in (state, fresh))
    made = _wrap(new, state.shared.average, *resize_rules.averaged(old, first))
    return made._replace(shared=made.shared._replace(since=state.shared.since))


def _cast_like(average: Params, params: Params) -> Params:
    return jax.tree.map(lambda a, x: a.astype(x.dtype), average, params)


def _check(algorithm: Any, decay: Any) -> None:
    example = "jd.averaged(jd.all_reduce(optimizer), decay=0.999)"
    if not isinstance(algorithm, Algorithm):
        raise Refused(f"the EMA was given {algorithm!r}: expected an algorithm; write {example}")
    if not is_part(decay):
        raise Refused(f"decay={decay!r}: the EMA needs a number from 0 up to 1; write {example}")


def _warn_of_accumulation(algorithm: Algorithm, params: Params) -> None:
    if algorithm.inner is not None and accumulates_gradients(algorithm.inner, params):
        warn(
            "the EMA decays in every step, but optax.MultiSteps or apply_every updates the model only in "
            "every k-th, so it averages over k times fewer updates; write jd.averaged(..., decay_steps=k) "
            "for one decay an update, or decay_steps=1 if decay is meant for each step"
        )


def _unwrap(state: State) -> State:
    return State(state.step, state.shared.algorithm, state.local.algorithm)


def _wrap(state: State, shared: Params, local: Params, gap: Params = None) -> State:
    return State(state.step, Averaged(state.shared, shared), Averaged(state.local, local, gap))


def sends_nothing(readout: Any, state: State) -> bool:
    """Whether a readout needs no communication, which shows that all workers share it."""
    try:
        with worker.forbid_messages("the readout communicates"):
            readout(state)
    except Refused:
        return False
    return True
