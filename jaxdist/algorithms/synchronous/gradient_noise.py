"""Synchronous data parallelism that measures the gradient noise, and may scale its steps by it."""

from typing import NamedTuple, Never

import jax
import jax.numpy as jnp
import optax

from jaxdist import worker
from jaxdist.algorithms.base import (
    Algorithm,
    State,
    apply,
    check_optimizer,
    refuse_others,
    updates,
    widest_dtype,
)
from jaxdist.algorithms.optax_tools.skipped_steps import unless_skipped, was_skipped
from jaxdist.algorithms.resize_rules import AVERAGED
from jaxdist.communication import reduction
from jaxdist.errors import Refused
from jaxdist.simulation import waiting
from jaxdist.type_aliases import Params, PyTree, Schedule
from jaxdist.utils.arguments import check_fraction


class NoiseScaleShared(NamedTuple):
    """The state that all workers share; the two moving averages begin at 0, shape (), in at least float32.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
      noise: moving average of the variance of one worker's gradient.
      signal: moving average of the squared norm of the true gradient.
    """

    params: Params
    inner: PyTree
    noise: jax.Array
    signal: jax.Array


class AdaScaleShared(NamedTuple):
    """The state that all workers share; all numbers have shape () and at least float32.

    Attributes:
      params: shaped like the parameters.
      inner: the state of the optax optimizer.
      invariant_steps: tau, the number of single-worker steps that the run so far is equivalent to.
      gain: the gain of the last step.
      mean_square: moving average of the mean squared norm of the workers' gradients.
      square_of_mean: moving average of the squared norm of their mean.
    """

    params: Params
    inner: PyTree
    invariant_steps: jax.Array
    gain: jax.Array
    mean_square: jax.Array
    square_of_mean: jax.Array


def noise_scale(
    inner: optax.GradientTransformation,
    *others: Never,
    decay: float = 0.99,
    examples_per_worker: int = 1,
) -> Algorithm:
    """`all_reduce` that also reports the gradient noise scale: the largest batch size that is still useful.

    The step is that of `jd.all_reduce(inner)`. The workers' gradients g_i and their mean give the estimates

        noise  = 1/(W-1) sum_i |g_i - mean g|^2       the variance of one worker's gradient
        signal = |mean g|^2 - noise / W               the squared norm of the true gradient

    which are unbiased. `metrics["noise_scale"]` is the ratio of their moving averages, in units of one
    worker's batch, or in examples if `examples_per_worker` is given. It is infinite while the signal is not
    positive. If the batch is much smaller than the noise scale, twice as many workers need about half as many
    steps; if it is much larger, more workers hardly help.

    Args:
      inner: the optax optimizer for the mean gradient.
      others: must be empty; a topology raises an error.
      decay: decay of the moving averages. Estimates from single steps are too noisy.
      examples_per_worker: examples in the batch of one worker.

    Returns:
      An `Algorithm`. Shared state: `NoiseScaleShared`. State of each worker: nothing.

    Raises:
      Refused: `inner` is not an optax optimizer, the decay is outside [0, 1), or there is only one worker.

    Communication:
      Per step one all-reduce of size(params) bytes and one number, in at least float32: 4 bytes per number,
      also for bfloat16 parameters.

    Example:
      >>> import jaxdist as jd
      >>> slope = lambda x, g, key: (jnp.sum(x * g), {})
      >>> trainer = jd.execute(jd.noise_scale(optax.sgd(0.1)), slope, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> state, metrics = trainer.step(state, jnp.array([1.0, 3.0, 1.0, 3.0]))
      >>> print(f"{metrics['noise_scale']:.3f}")  # (4/3) / (4 - 1/3)
      0.364

    References:
      McCandlish et al., An Empirical Model of Large-Batch Training, 2018. arXiv:1812.06162
    """
    refuse_others("noise_scale", others)
    check_optimizer("inner", inner)
    check_fraction("decay", decay)

    def init(params: Params) -> State:
        if worker.count() == 1:
            raise Refused(
                "jd.noise_scale compares the gradients of several workers and there is one worker; write "
                "workers=2 or more, or jd.all_reduce(inner)"
            )
        zero = jnp.zeros((), widest_dtype(params))
        return State(jnp.int32(0), NoiseScaleShared(params, inner.init(params), zero, zero), ())

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        shared: NoiseScaleShared = state.shared
        noise = shared.noise
        signal = shared.signal
        mean, mean_square, square_of_mean = _average_with_norms(grads)
        workers = jnp.asarray(worker.present_count()).astype(noise.dtype)
        degrees_of_freedom = jnp.maximum(workers - 1, 1)
        new_noise = (mean_square - square_of_mean) * (workers / degrees_of_freedom)

        # With only one worker present the variance is unknown, and the averages stay as they are.
        beta = jnp.where(workers > 1, jnp.asarray(decay, noise.dtype), 1)
        noise = beta * noise + (1 - beta) * new_noise
        signal = beta * signal + (1 - beta) * (square_of_mean - new_noise / jnp.maximum(workers, 1))

        params, inner_state = apply(
            inner, mean, shared.inner, shared.params, value=worker.mean(value)
        )
        skipped = was_skipped(shared.inner, inner_state)
        noise, signal = unless_skipped(skipped, (noise, signal), (shared.noise, shared.signal))
        return State(state.step + 1, NoiseScaleShared(params, inner_state, noise, signal), ())

    def report(state: State) -> dict[str, jax.Array]:
        noise = state.shared.noise
        signal = state.shared.signal
        # Both averages are biased towards their initial 0; the bias cancels in the ratio.
        ratio = noise / jnp.where(signal > 0, signal, 1)
        return {"noise_scale": examples_per_worker * jnp.where(signal > 0, ratio, jnp.inf)}

    return Algorithm(
        name="noise_scale",
        init=init,
        gradient_at=lambda state: state.shared.params,
        update=update,
        readout=lambda state: state.shared.params,
        bytes_per_step=_bytes_per_step,
        synchronization=waiting.everyone(),
        report=report,
        resize=AVERAGED,
        rooms=(NoiseScaleShared, tuple),
        inner=inner,
    )


def adascale(
    inner: optax.GradientTransformation,
    *others: Never,
    schedule: Schedule | None = None,
    decay: float | None = None,
) -> Algorithm:
    """AdaScale: scales each step by how much averaging over the workers reduces the gradient noise.

    With g the mean of the workers' gradients g_i, and moving averages over steps,

        r(t)   = average of 1/W sum_i |g_i|^2 / average of |g|^2, within [1, W]     the gain
        x(t+1) = x(t) + r(t) schedule(floor(tau(t))) inner(g)
        tau(t+1) = tau(t) + r(t)                        equivalent steps of one worker

    If the workers' gradients are equal, the gain is 1, and the learning rate of one worker is used as it
    is. If they are mostly noise, the gain is W, as in the linear scaling rule. The learning rate needs no
    tuning for the number of workers: use the rate and the schedule of one worker, and stop when
    `metrics["invariant_steps"]`, tau, reaches the number of steps of one worker.

    Args:
      inner: the optax optimizer for the mean gradient, with the learning rate of one worker: SGD with or
        without momentum, whose updates are proportional to the rate. A schedule inside it would count steps,
        not tau.
      others: must be empty; a topology raises an error.
      schedule: factor of the update as a function of tau, any optax schedule. With `optax.sgd(1.0)` it is the
        learning rate. None means 1.
      decay: decay of the moving averages. None means 1 - W / 1000, at least 0, as in the paper.

    Returns:
      An `Algorithm`. Shared state: `AdaScaleShared`. State of each worker: nothing.

    Raises:
      Refused: `inner` is not an optax optimizer, the schedule is not a function, or the decay is outside [0,
        1).

    Communication:
      Per step one all-reduce of size(params) bytes and one number, in at least float32: 4 bytes per number,
      also for bfloat16 parameters.

    Example:
      >>> import jaxdist as jd
      >>> slope = lambda x, g, key: (jnp.sum(x * g), {})
      >>> trainer = jd.execute(jd.adascale(optax.sgd(0.1)), slope, workers=4)
      >>> state = trainer.init(jnp.zeros(()))
      >>> state, metrics = trainer.step(state, jnp.array([1.0, 3.0, 1.0, 3.0]))
      >>> print(f"{metrics['gain']:.2f} {trainer.readout(state):.2f}")  # 5 / 4, -0.1 x 2 x 5 / 4
      1.25 -0.25

    References:
      Johnson et al., AdaScale SGD: A User-Friendly Algorithm for Distributed Training, ICML 2020.
      arXiv:2007.05105
    """
    refuse_others("adascale", others)
    check_optimizer("inner", inner)
    if decay is not None:
        check_fraction("decay", decay)
    if schedule is not None and not callable(schedule):
        raise Refused(
            f"schedule={schedule!r} is not a function of the step; write for example "
            "schedule=optax.cosine_decay_schedule(0.1, 1000)"
        )

    def init(params: Params) -> State:
        zero = jnp.zeros((), widest_dtype(params))
        shared = AdaScaleShared(params, inner.init(params), zero, zero, zero, zero)
        return State(jnp.int32(0), shared, ())

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        shared: AdaScaleShared = state.shared
        tau = shared.invariant_steps
        mean, new_mean_square, new_square = _average_with_norms(grads)
        workers = jnp.asarray(worker.present_count()).astype(shared.gain.dtype)
        beta = jnp.maximum(1 - workers / 1000, 0.0) if decay is None else decay
        mean_square = beta * shared.mean_square + (1 - beta) * new_mean_square
        square_of_mean = beta * shared.square_of_mean + (1 - beta) * new_square

        # r(t) is 1 as long as all mean gradients were zero.
        has_signal = square_of_mean > 0
        ratio = mean_square / jnp.where(square_of_mean > 0, square_of_mean, 1)
        gain = jnp.where(has_signal, ratio, 1)
        gain = jnp.clip(gain, 1, jnp.maximum(workers, 1))

        factor = gain if schedule is None else gain * schedule(jnp.floor(tau))
        u, inner_state = updates(inner, mean, shared.inner, shared.params, value=worker.mean(value))
        u = jax.tree.map(lambda u: factor.astype(u.dtype) * u, u)
        params = optax.apply_updates(shared.params, u)

        new = AdaScaleShared(params, (), tau + gain, gain, mean_square, square_of_mean)
        skipped = was_skipped(shared.inner, inner_state)
        new = unless_skipped(skipped, new, shared._replace(inner=()))
        return State(state.step + 1, new._replace(inner=inner_state), ())

    return Algorithm(
        name="adascale",
        init=init,
        gradient_at=lambda state: state.shared.params,
        update=update,
        readout=lambda state: state.shared.params,
        bytes_per_step=_bytes_per_step,
        synchronization=waiting.everyone(),
        report=lambda state: {
            "gain": state.shared.gain,
            "invariant_steps": state.shared.invariant_steps,
        },
        resize=AVERAGED,
        rooms=(AdaScaleShared, tuple),
    )


def _average_with_norms(grads: Params) -> tuple[Params, jax.Array, jax.Array]:
    """The mean gradient, the mean of the squared norms, and the squared norm of the mean."""
    mean, mean_square = reduction.mean((grads, _squared_norm(grads)))
    return mean, mean_square, _squared_norm(mean)


def _squared_norm(tree: Params) -> jax.Array:
    wide = widest_dtype(tree)
    squares = [jnp.sum(jnp.square(x.astype(wide))) for x in jax.tree.leaves(tree)]
    return sum(squares[1:], squares[0])


def _bytes_per_step(params: Params, step: int) -> int:
    return reduction.mean_bytes(params) + jnp.dtype(widest_dtype(params)).itemsize
