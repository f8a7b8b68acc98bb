"""The exponential moving average (EMA) of the model, for any method."""

from typing import Any, NamedTuple

import jax

from jaxdist import reduction, worker
from jaxdist.algorithms import resize_rules
from jaxdist.algorithms.base import Algorithm, Params, State
from jaxdist.algorithms.wrapping import wrapped
from jaxdist.arguments import is_part
from jaxdist.errors import Refused
from jaxdist.worker.precision import widened


class Averaged(NamedTuple):
    """The shared or the local state of a method with an EMA.

    Attributes:
      algorithm: that of the method itself.
      average: like the parameters, in at least float32; None in the room that does not hold it.
    """

    algorithm: Any
    average: Params


def averaged(algorithm: Algorithm, *, decay: float) -> Algorithm:
    """EMA: evaluates and deploys the exponential moving average of an algorithm's readouts r_t.

        a_t = decay a_(t-1) + (1 - decay) r_t,   a_0 = r_0

    Training is unchanged; `trainer.readout`, the evaluations of a run and `jaxdist export` use a_t. If all
    workers share the readout there is one copy of it. Otherwise, as under `jd.gossip`, each worker averages
    its own parameters, and the readout is the mean over workers. Mutable and personal parameters are not
    averaged.

    The initial parameters keep the weight decay^t: train for several times 1 / (1 - decay) steps. Sites of
    `jd.Joint` cannot keep an EMA.

    Args:
      algorithm: any algorithm. Apply `jd.faulty` to the result, not to this argument.
      decay: at least 0 and below 1, for example 0.999.

    Returns:
      An `Algorithm`. Both its shared state and the state of each worker are an `Averaged`.

    Raises:
      Refused: `decay` is out of range, or the algorithm is already wrapped in `jd.faulty`.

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
    point_of = algorithm.evaluated_at or algorithm.gradient_at

    def init(params: Params) -> State:
        state = algorithm.init(params)
        if _sends_nothing(algorithm.readout, state):
            return _around(state, widened(algorithm.readout(state)), None)
        return _around(state, None, worker.vary(widened(point_of(state))))

    def stepped(state: State, new: State) -> State:
        def moved(average: Params, now: Params) -> Params:
            return jax.tree.map(lambda a, r: a + (1 - decay) * (r - a), average, widened(now))

        if state.shared.average is not None:
            return _around(new, moved(state.shared.average, algorithm.readout(new)), None)
        return _around(new, None, worker.vary(moved(state.local.average, point_of(new))))

    def typed(average: Params, state: State) -> Params:
        return jax.tree.map(lambda a, x: a.astype(x.dtype), average, point_of(_inside(state)))

    def readout(state: State) -> Params:
        shared = state.shared.average
        return typed(reduction.mean(state.local.average) if shared is None else shared, state)

    def evaluated_at(state: State) -> Params:
        if state.local.average is not None:
            return typed(state.local.average, state)
        # Where workers have no parameters of their own, the readout is their model.
        is_shared = {id(x) for x in jax.tree.leaves(point_of(_inside(state)))} <= {
            id(x) for x in jax.tree.leaves(state.shared)
        }
        return readout(state) if is_shared else point_of(_inside(state))

    def resized(state: State, fresh: State, new: State) -> State:
        each = resize_rules.averaged(state.local.average, fresh.local.average)
        return _around(new, state.shared.average, each)

    return wrapped(algorithm, _inside, stepped=stepped, resized=resized)._replace(
        init=init,
        readout=readout,
        evaluated_at=evaluated_at,
        restart_at=lambda state: (algorithm.restart_at or algorithm.readout)(_inside(state)),
        rooms=algorithm.rooms and (Averaged, Averaged),
        outer_step=None,  # a job that was away would end with another average
    )


def _check(algorithm: Any, decay: Any) -> None:
    example = "jd.averaged(jd.all_reduce(optimizer), decay=0.999)"
    if not isinstance(algorithm, Algorithm):
        raise Refused(f"the EMA was given {algorithm!r}: expected an algorithm; write {example}")
    if not is_part(decay):
        raise Refused(f"decay={decay!r}: the EMA needs a number from 0 up to 1; write {example}")
    if algorithm.alive is not None:
        raise Refused(
            f"the EMA would not know which workers have dropped out; write jd.faulty({example}, happens)"
        )


def _inside(state: State) -> State:
    return State(state.step, state.shared.algorithm, state.local.algorithm)


def _around(state: State, shared: Params, local: Params) -> State:
    return State(state.step, Averaged(state.shared, shared), Averaged(state.local, local))


def _sends_nothing(readout: Any, state: State) -> bool:
    """Whether a readout needs no communication, which shows that all workers share it."""
    try:
        with worker.forbid_communication():
            readout(state)
    except Refused:
        return False
    return True
