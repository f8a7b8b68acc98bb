"""Limited-memory BFGS on the mean loss of all workers, with a sharded history."""

from collections.abc import Callable
from functools import partial
from typing import Any, Literal, NamedTuple, Never

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, State, refuse_others, widest
from jaxdist.algorithms.resize_rules import keep_shared, reshard
from jaxdist.communication.reduction import shards
from jaxdist.errors import Refused
from jaxdist.simulation import faults, waiting
from jaxdist.type_aliases import Params
from jaxdist.utils.arguments import check_choice, check_period
from jaxdist.worker import layout
from jaxdist.worker.sequential_vmap import isolated

LineSearch = Literal["wolfe", "armijo"]
EXACT = lax.Precision.HIGHEST  # a TPU would otherwise multiply in bfloat16
# A dot product of this worker's own vectors.
_dot = isolated(partial(jnp.dot, precision=EXACT))


class LbfgsShared(NamedTuple):
    """The state that all workers share.

    Attributes:
      params: shaped like the parameters.
      step_length: a of the last step, shape (), in at least float32.
      trials: int32 (), the number of trials of its line search.
    """

    params: Params
    step_length: jax.Array
    trials: jax.Array

    rejects_privacy = True


class LbfgsLocal(NamedTuple):
    """The state of one worker: its shard of every vector, `[size / W]`, in at least float32.

    Attributes:
      diff_params: s of the last steps, `[memory, size / W]`; initially zeros.
      diff_grads: y of the last steps, likewise.
      params: the parameters of the previous step.
      grads: the mean gradient of the previous step.
    """

    diff_params: jax.Array
    diff_grads: jax.Array
    params: jax.Array
    grads: jax.Array


def lbfgs(
    *others: Never,
    memory: int = 10,
    line_search: LineSearch = "wolfe",
    decrease: float = 1e-4,
    curvature: float = 0.9,
    trials: int = 20,
) -> Algorithm:
    """L-BFGS on the mean loss of all workers, each of which holds 1/W of the history.

    With x the parameters that all workers share, F(x) = 1/W sum_i f_i(x), g(t) its gradient at x(t),
    s(t) = x(t) - x(t-1) and y(t) = g(t) - g(t-1), kept for the last `memory` steps with s.y > 0,

        d      = -H g                      H the BFGS inverse Hessian of those pairs, from s.y / y.y I
        x(t+1) = x(t) + a d                a from a line search on F, started at 1

    Worker i stores shard i of every vector. A reduce-scatter delivers its shard of the gradient; one sum over
    workers gives all dot products that the two-loop recursion needs (a Gram matrix); the recursion runs on
    coefficients of the stored vectors, and an all-gather assembles d. Each trial of the line search sends its
    loss and its slope along d, two numbers. All decisions depend only on such sums, so all workers take the
    same ones.

    `wolfe` doubles and bisects a until |slope(a)| <= curvature |slope(0)| and F(x + a d) <= F(x) + decrease
    a slope(0), up to the rounding of F, which makes the next s.y positive. `armijo` halves a until the
    second condition holds, and needs no gradients in the trials. If no trial satisfies the conditions, x
    does not change and the history is reset. Without a history, d = -g min(1, 1/|g|).

    There is no inner optimizer and no learning rate. Use the *same* batch at every step: all the data, split
    over the workers, because differences of gradients of different examples are noise. Use L-BFGS for convex
    or smooth models whose data fit into memory. To give workers of different speed different amounts of data,
    use `jd.balance` or `jd.portions`, and `jd.data.deal`.

    Args:
      others: must be empty; optimizers and topologies raise an error.
      memory: the number of pairs that are kept.
      line_search: `"wolfe"`, the strong Wolfe conditions, or `"armijo"`, sufficient decrease only.
      decrease: the fraction of the linearly predicted decrease that a step must reach.
      curvature: the fraction of the slope that may remain; above `decrease`, below 1.
      trials: the maximum number of trials in a step.

    Returns:
      An `Algorithm`. Shared state: `LbfgsShared`. State of each worker: `LbfgsLocal`.

    Raises:
      Refused: `memory` or `trials` is below 1, the line search is unknown, the bounds are out of order, or
        workers can drop out (`jd.faulty`), whose shards of the history would be missing.

    Communication:
      With P = size(params) in at least float32 bytes, padded to a multiple of W, per step: one
      reduce-scatter of P, one all-reduce of (2 memory + 3)^2 + 1 numbers, one all-gather of P / W from
      every worker, and for each trial one all-reduce of two numbers (one for `armijo`). The declared bytes
      are those of a step with one trial, the usual case; `metrics["trials"]` is the actual number.

    Example:
      >>> import jaxdist as jd
      >>> loss = lambda x, target, key: (jnp.sum((x - target) ** 4), {})
      >>> trainer = jd.execute(jd.lbfgs(), loss, workers=4)
      >>> state = trainer.init(jnp.zeros(2))
      >>> targets = jnp.arange(8.0).reshape(4, 2)
      >>> for _ in range(12):
      ...     state, metrics = trainer.step(state, targets)
      >>> print(trainer.readout(state).round(2))  # the means of the columns
      [3. 4.]

    References:
      Dean et al., Large Scale Distributed Deep Networks, NeurIPS 2012 (Sandblaster).
      Hager and Zhang, A New Conjugate Gradient Method with Guaranteed Descent and an Efficient Line
      Search, SIAM J. Optim. 2005 (the rounding of F).
      Chen, Wang and Zhou, Large-scale L-BFGS using MapReduce, NeurIPS 2014 (the recursion on
      coefficients).
      Nocedal and Wright, Numerical Optimization, 2006, chapters 3 and 7.
    """
    refuse_others("lbfgs", others)
    memory = check_period("memory", memory)
    trials = check_period("trials", trials)
    check_choice("line_search", line_search, LineSearch)
    if not 0 < decrease < curvature < 1:
        raise Refused(
            f"decrease={decrease!r} and curvature={curvature!r} are not in the order "
            "0 < decrease < curvature < 1; write for example decrease=1e-4, curvature=0.9"
        )
    wolfe = line_search == "wolfe"
    bounds = {"decrease": decrease, "curvature": curvature if wolfe else None, "trials": trials}
    return _lbfgs(memory, wolfe, partial(_line_search, **bounds))


def _lbfgs(memory: int, wolfe: bool, searching: Callable[..., Any]) -> Algorithm:
    def init(params: Params) -> State:
        x = shards.own_row(_rows(params))
        nothing = jnp.zeros((memory, *x.shape), x.dtype)
        local = LbfgsLocal(nothing, nothing, x, jnp.zeros_like(x))
        shared = LbfgsShared(params, jnp.zeros((), x.dtype), jnp.int32(0))
        return State(jnp.int32(0), shared, worker.vary(local))

    def update(grads, state: State, *, key, value, objective) -> State:
        faults.refuse_away(
            "each shard of the history is on one worker only", "write jd.all_reduce(optax.lbfgs())"
        )
        if value is None or objective is None:
            raise Refused(
                "jd.lbfgs needs the loss for its line search, and did not get it; write "
                "optimizer.update(grads, state, params, value=loss, value_fn=loss_of_params)"
            )
        params = state.shared.params
        x = shards.own_row(_rows(params))
        g = worker.reduce_scatter(_rows(grads))[0] / worker.count()
        S, Y = _with_newest(state.local, x, g)
        basis = jnp.concatenate([S, Y, g[None]])
        gram, loss = _gram(basis, value)
        coefficients, newest = _two_loops(gram)
        d = worker.all_gather(_dot(coefficients, basis))
        moved, along = _line(params, d, objective, slopes=wolfe)

        slope = jnp.dot(gram[-1], coefficients, precision=EXACT)
        length, tried = searching(along, loss, slope)
        # The oldest pair is dropped only if the newest one was accepted.
        S, Y = (jnp.where(newest, both[1:], both[:-1]) for both in (S, Y))
        S, Y = (jnp.where(length > 0, kept, jnp.zeros_like(kept)) for kept in (S, Y))
        return State(
            state.step + 1, LbfgsShared(moved(length), length, tried), LbfgsLocal(S, Y, x, g)
        )

    def bytes_per_step(params: Params, step: int) -> int:
        workers = worker.count()
        share = -(-sum(x.size for x in jax.tree.leaves(params)) // workers)
        numbers = (2 * memory + 3) ** 2 + 1 + (2 if wolfe else 1)
        return (workers * share + share + numbers) * jnp.dtype(widest(params)).itemsize

    return Algorithm(
        name="lbfgs",
        init=init,
        gradient_at=lambda state: state.shared.params,
        update=update,
        readout=lambda state: state.shared.params,
        bytes_per_step=bytes_per_step,
        synchronization=waiting.everyone(),
        report=lambda state: {
            "step_length": state.shared.step_length,
            "trials": state.shared.trials,
        },
        resize=keep_shared(
            reshard, "shared state is kept; the history is split over the new workers"
        ),
        rooms=(LbfgsShared, LbfgsLocal),
    )


def _with_newest(kept: LbfgsLocal, x: jax.Array, g: jax.Array) -> tuple[jax.Array, jax.Array]:
    """The stored pairs and that of this step, `[memory + 1, size / W]` each."""
    S = jnp.concatenate([kept.diff_params, (x - kept.params)[None]])
    Y = jnp.concatenate([kept.diff_grads, (g - kept.grads)[None]])
    return S, Y


def _gram(basis: jax.Array, value: jax.Array) -> tuple[jax.Array, jax.Array]:
    """All dot products of whole vectors, and the mean loss, by one sum over workers."""
    dots = _dot(basis, basis.T).ravel()
    loss = value.astype(dots.dtype)[None] / worker.count()
    *dots, loss = jnp.split(worker.sum(jnp.concatenate([dots, loss])), [dots.size])
    return dots[0].reshape(len(basis), -1), loss[0]


def _line(
    params: Params, d: jax.Array, objective: Callable[[Params], jax.Array], *, slopes: bool
) -> tuple[Callable[[jax.Array], Params], Callable[[jax.Array], tuple[jax.Array, jax.Array]]]:
    """Two functions of the step length along d: the parameters, and the mean loss with its slope.

    The slope is NaN unless `slopes` is set.
    """
    direction = shards.join([d], _wide(params))

    def moved(length: jax.Array) -> Params:
        step = jax.tree.map(lambda u: length * u, direction)
        return jax.tree.map(lambda x, u: (x.astype(u.dtype) + u).astype(x.dtype), params, step)

    def along(length: jax.Array) -> tuple[jax.Array, jax.Array]:
        point = worker.vary(moved(length))
        if not slopes:
            return worker.mean(objective(point).astype(d.dtype)), jnp.full((), jnp.nan, d.dtype)
        loss, gradient = jax.value_and_grad(objective)(point)
        slope = _slope(_wide(gradient), direction, d)
        both = worker.mean(jnp.stack([loss.astype(d.dtype), slope]))
        return both[0], both[1]

    return moved, along


def _two_loops(gram: jax.Array) -> tuple[jax.Array, jax.Array]:
    """-H g as coefficients of the rows (s_0.., y_0.., g), and whether the newest pair was accepted.

    All other pairs were accepted before, or are zeros, which change nothing.
    """
    pairs = len(gram) // 2
    sy = jnp.stack([gram[i, pairs + i] for i in range(pairs)])
    ss, yy = jnp.diagonal(gram)[:pairs], jnp.diagonal(gram)[pairs : 2 * pairs]
    bent = sy > jnp.finfo(gram.dtype).eps * jnp.sqrt(ss * yy)
    # `memory` pairs are used: without the oldest one if the newest is accepted, otherwise without the newest.
    used = bent & jnp.where(bent[-1], jnp.arange(pairs) > 0, True)
    rho = jnp.where(used, 1 / jnp.where(used, sy, 1), 0)

    steepest = jnp.zeros(len(gram), gram.dtype).at[-1].set(-1)

    def newer(q: jax.Array, i: jax.Array) -> tuple[jax.Array, jax.Array]:
        alpha = rho[i] * jnp.dot(gram[i], q, precision=EXACT)
        return q.at[pairs + i].add(-alpha), alpha

    def older(q: jax.Array, pair: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, None]:
        i, alpha = pair
        beta = rho[i] * jnp.dot(gram[pairs + i], q, precision=EXACT)
        return q.at[i].add(alpha - beta), None

    order = jnp.arange(pairs)
    q, alphas = lax.scan(newer, steepest, order, reverse=True)
    last = pairs - 1 - jnp.argmax(used[::-1])
    q = q * jnp.where(used[last], sy[last] / jnp.where(used[last], yy[last], 1), 0)
    q, _ = lax.scan(older, q, (order, alphas))

    size = jnp.sqrt(gram[-1, -1])
    short = steepest / jnp.maximum(size, 1)
    # q is a descent direction in exact arithmetic; if rounding spoils that, take the steepest descent.
    return jnp.where(jnp.dot(gram[-1], q, precision=EXACT) < 0, q, short), bent[-1]


def _wide(tree: Params) -> Params:
    dtype = widest(tree)
    return jax.tree.map(lambda x: x.astype(dtype), tree)


def _rows(tree: Params) -> jax.Array:
    """All leaves as one vector, padded and split into one row for each worker."""
    return shards.split(_wide(tree), worker.count())[0]


def _slope(gradient: Params, direction: Params, rows: jax.Array) -> jax.Array:
    """The dot product of a gradient with a direction, which is also given as `_rows`."""
    if layout.axes():  # Flattening the gradient would move it between the devices.
        products = jax.tree.leaves(jax.tree.map(jnp.multiply, gradient, direction))
        return isolated(lambda *each: sum(map(jnp.sum, each)))(*products)
    flat = shards.split(gradient, 1)[0][0]
    return _dot(flat, rows.ravel()[: flat.size])


def _line_search(
    along: Callable[[jax.Array], tuple[jax.Array, jax.Array]],
    loss: jax.Array,
    slope: jax.Array,
    *,
    decrease: float,
    curvature: float | None,
    trials: int,
) -> tuple[jax.Array, jax.Array]:
    """A step length that meets the strong Wolfe or the Armijo conditions, and the number of trials.

    The lower end of the bracket satisfies the decrease condition (`low`), and the loss still falls there; at
    the upper end the condition fails or the loss rises. So a valid point lies in between. If the trials run
    out, the result is the last trial that satisfied the decrease condition, or 0.
    """
    zero, unit = jnp.zeros_like(loss), jnp.ones_like(loss)
    # Near the minimum the decrease of the loss is below its rounding error, while the slope is still accurate
    # (Hager and Zhang 2005).
    blur = 10 * jnp.finfo(loss.dtype).eps * jnp.abs(loss) if curvature else zero

    def going(carry) -> jax.Array:
        tried, *_, done = carry
        return (tried < trials) & ~done

    def bisect(carry):
        tried, length, best, lower, upper, _ = carry
        value, tilt = along(length)
        low = value <= loss + decrease * length * slope + blur  # false for NaN
        falls = low & (tilt < curvature * slope) if curvature else jnp.zeros_like(low)
        rises = low & (tilt > -curvature * slope) if curvature else jnp.zeros_like(low)
        lower = jnp.where(falls, length, lower)
        upper = jnp.where(~low | rises, length, upper)
        following = jnp.where(jnp.isinf(upper), 2 * length, (lower + upper) / 2)
        done = low & ~falls & ~rises
        return tried + 1, following, jnp.where(low, length, best), lower, upper, done

    start = jnp.int32(0), unit, zero, zero, jnp.full_like(loss, jnp.inf), jnp.bool_(False)
    tried, _, best, *_ = lax.while_loop(going, bisect, start)
    return best, tried
