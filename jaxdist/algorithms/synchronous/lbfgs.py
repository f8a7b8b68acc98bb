"""Limited-memory BFGS on the mean loss of all workers, with a sharded history."""

from collections.abc import Callable
from functools import partial
from typing import Any, Literal, NamedTuple, Never

import jax
import jax.numpy as jnp
from jax import lax

from jaxdist import worker
from jaxdist.algorithms.base import Algorithm, State, refuse_others, widest_dtype
from jaxdist.algorithms.resize_rules import keep_shared, reshard
from jaxdist.communication.reduction import shards
from jaxdist.errors import Refused
from jaxdist.simulation import faults, waiting
from jaxdist.type_aliases import Params
from jaxdist.utils.arguments import check_choice, check_period
from jaxdist.worker import layout
from jaxdist.worker.sequential_vmap import isolate

LineSearch = Literal["wolfe", "armijo"]
EXACT = lax.Precision.HIGHEST  # a TPU would otherwise multiply in bfloat16
# A dot product of this worker's own vectors.
_dot = isolate(partial(jnp.dot, precision=EXACT))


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
    is_wolfe = line_search == "wolfe"
    search = partial(
        _line_search, decrease=decrease, curvature=curvature if is_wolfe else None, trials=trials
    )
    return _lbfgs(memory, is_wolfe, search)


def _lbfgs(memory: int, is_wolfe: bool, search: Callable[..., Any]) -> Algorithm:
    def init(params: Params) -> State:
        x = shards.own_row(_split_into_rows(params))
        empty_history = jnp.zeros((memory, *x.shape), x.dtype)
        local = LbfgsLocal(empty_history, empty_history, x, jnp.zeros_like(x))
        shared = LbfgsShared(params, jnp.zeros((), x.dtype), jnp.int32(0))
        return State(jnp.int32(0), shared, worker.vary(local))

    def update(grads: Params, state: State, *, key, value, objective) -> State:
        faults.refuse_away(
            "each shard of the history is on one worker only", "write jd.all_reduce(optax.lbfgs())"
        )
        if value is None or objective is None:
            raise Refused(
                "jd.lbfgs needs the loss for its line search, and did not get it; write "
                "optimizer.update(grads, state, params, value=loss, value_fn=loss_of_params)"
            )

        params = state.shared.params
        x = shards.own_row(_split_into_rows(params))
        g = worker.reduce_scatter(_split_into_rows(grads))[0] / worker.count()
        S, Y = _append_newest_pair(state.local, x, g)

        # d = -H g, as a linear combination of the stored vectors and g
        basis = jnp.concatenate([S, Y, g[None]])
        gram, loss = _compute_gram_and_loss(basis, value)
        coefficients, is_newest_accepted = _two_loop_recursion(gram)
        d = worker.all_gather(_dot(coefficients, basis))

        # x(t+1) = x(t) + a d
        move, evaluate = _restrict_to_line(params, d, objective, slopes=is_wolfe)
        slope = jnp.dot(gram[-1], coefficients, precision=EXACT)
        a, trials = search(evaluate, loss, slope)

        # The oldest pair is dropped only if the newest one was accepted. A failed search resets the history.
        S = jnp.where(is_newest_accepted, S[1:], S[:-1])
        Y = jnp.where(is_newest_accepted, Y[1:], Y[:-1])
        S = jnp.where(a > 0, S, jnp.zeros_like(S))
        Y = jnp.where(a > 0, Y, jnp.zeros_like(Y))
        return State(state.step + 1, LbfgsShared(move(a), a, trials), LbfgsLocal(S, Y, x, g))

    def bytes_per_step(params: Params, step: int) -> int:
        workers = worker.count()
        size = sum(x.size for x in jax.tree.leaves(params))
        shard_size = (size + workers - 1) // workers
        scatter_and_gather = workers * shard_size + shard_size
        gram_and_loss = (2 * memory + 3) ** 2 + 1
        one_trial = 2 if is_wolfe else 1
        return (scatter_and_gather + gram_and_loss + one_trial) * widest_dtype(params).itemsize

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


def _append_newest_pair(
    local: LbfgsLocal, x: jax.Array, g: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """The stored pairs and that of this step, `[memory + 1, size / W]` each."""
    S = jnp.concatenate([local.diff_params, (x - local.params)[None]])
    Y = jnp.concatenate([local.diff_grads, (g - local.grads)[None]])
    return S, Y


def _compute_gram_and_loss(basis: jax.Array, value: jax.Array) -> tuple[jax.Array, jax.Array]:
    """All dot products of whole vectors, and the mean loss, by one sum over workers."""
    dots = _dot(basis, basis.T).ravel()
    loss = value.astype(dots.dtype)[None] / worker.count()
    totals = worker.sum(jnp.concatenate([dots, loss]))
    dots, loss = jnp.split(totals, [dots.size])
    return dots.reshape(len(basis), -1), loss[0]


def _restrict_to_line(
    params: Params, d: jax.Array, objective: Callable[[Params], jax.Array], *, slopes: bool
) -> tuple[Callable[[jax.Array], Params], Callable[[jax.Array], tuple[jax.Array, jax.Array]]]:
    """Two functions of the step length along d: the parameters, and the mean loss with its slope.

    The slope is NaN unless `slopes` is set.
    """
    direction = shards.join([d], _cast_to_widest(params))

    def move(length: jax.Array) -> Params:
        step = jax.tree.map(lambda u: length * u, direction)
        return jax.tree.map(lambda x, u: (x.astype(u.dtype) + u).astype(x.dtype), params, step)

    def evaluate(length: jax.Array) -> tuple[jax.Array, jax.Array]:
        point = worker.vary(move(length))
        if not slopes:
            return worker.mean(objective(point).astype(d.dtype)), jnp.full((), jnp.nan, d.dtype)
        loss, gradient = jax.value_and_grad(objective)(point)
        slope = _compute_slope(_cast_to_widest(gradient), direction, d)
        means = worker.mean(jnp.stack([loss.astype(d.dtype), slope]))
        return means[0], means[1]

    return move, evaluate


def _two_loop_recursion(gram: jax.Array) -> tuple[jax.Array, jax.Array]:
    """-H g as coefficients of the rows (s_0.., y_0.., g), and whether the newest pair was accepted.

    All other pairs were accepted before, or are zeros, which change nothing.
    """
    pairs = len(gram) // 2
    sy = jnp.stack([gram[i, pairs + i] for i in range(pairs)])
    ss = jnp.diagonal(gram)[:pairs]
    yy = jnp.diagonal(gram)[pairs : 2 * pairs]
    has_curvature = sy > jnp.finfo(gram.dtype).eps * jnp.sqrt(ss * yy)
    # `memory` pairs are used: without the oldest one if the newest is accepted, otherwise without the newest.
    is_used = has_curvature & jnp.where(has_curvature[-1], jnp.arange(pairs) > 0, True)
    rho = jnp.where(is_used, 1 / jnp.where(is_used, sy, 1), 0)

    steepest = jnp.zeros(len(gram), gram.dtype).at[-1].set(-1)

    def first_loop(q: jax.Array, i: jax.Array) -> tuple[jax.Array, jax.Array]:
        alpha = rho[i] * jnp.dot(gram[i], q, precision=EXACT)
        return q.at[pairs + i].add(-alpha), alpha

    def second_loop(q: jax.Array, pair: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, None]:
        i, alpha = pair
        beta = rho[i] * jnp.dot(gram[pairs + i], q, precision=EXACT)
        return q.at[i].add(alpha - beta), None

    order = jnp.arange(pairs)
    q, alphas = lax.scan(first_loop, steepest, order, reverse=True)
    last = pairs - 1 - jnp.argmax(is_used[::-1])
    q = q * jnp.where(is_used[last], sy[last] / jnp.where(is_used[last], yy[last], 1), 0)
    q, _ = lax.scan(second_loop, q, (order, alphas))

    gradient_norm = jnp.sqrt(gram[-1, -1])
    fallback = steepest / jnp.maximum(gradient_norm, 1)
    # q is a descent direction in exact arithmetic; if rounding spoils that, take the steepest descent.
    return jnp.where(jnp.dot(gram[-1], q, precision=EXACT) < 0, q, fallback), has_curvature[-1]


def _cast_to_widest(tree: Params) -> Params:
    dtype = widest_dtype(tree)
    return jax.tree.map(lambda x: x.astype(dtype), tree)


def _split_into_rows(tree: Params) -> jax.Array:
    """All leaves as one vector, padded and split into one row for each worker."""
    return shards.split(_cast_to_widest(tree), worker.count())[0]


def _compute_slope(gradient: Params, direction: Params, rows: jax.Array) -> jax.Array:
    """The dot product of a gradient with a direction, which is also given as `_split_into_rows`."""
    if layout.axes():  # Flattening the gradient would move it between the devices.
        products = jax.tree.leaves(jax.tree.map(jnp.multiply, gradient, direction))
        return isolate(lambda *arrays: sum(map(jnp.sum, arrays)))(*products)
    flat = shards.split(gradient, 1)[0][0]
    return _dot(flat, rows.ravel()[: flat.size])


class _Search(NamedTuple):
    """The state of a line search: the next step length, the best so far, and the bracket around them."""

    trials: jax.Array
    length: jax.Array
    best: jax.Array
    lower: jax.Array
    upper: jax.Array
    is_done: jax.Array


def _line_search(
    evaluate: Callable[[jax.Array], tuple[jax.Array, jax.Array]],
    loss: jax.Array,
    slope: jax.Array,
    *,
    decrease: float,
    curvature: float | None,
    trials: int,
) -> tuple[jax.Array, jax.Array]:
    """A step length that meets the strong Wolfe or the Armijo conditions, and the number of trials.

    The lower end of the bracket satisfies the decrease condition, and the loss still falls there; at
    the upper end the condition fails or the loss rises. So a valid point lies in between. If the trials run
    out, the result is the last trial that satisfied the decrease condition, or 0.
    """
    zero = jnp.zeros_like(loss)
    unit = jnp.ones_like(loss)
    # Near the minimum the decrease of the loss is below its rounding error, while the slope is still accurate
    # (Hager and Zhang 2005).
    tolerance = 10 * jnp.finfo(loss.dtype).eps * jnp.abs(loss) if curvature else zero

    def should_continue(search: _Search) -> jax.Array:
        return (search.trials < trials) & ~search.is_done

    def bisect(search: _Search) -> _Search:
        a = search.length
        loss_at_a, slope_at_a = evaluate(a)
        has_decreased = loss_at_a <= loss + decrease * a * slope + tolerance  # false for NaN
        if curvature:
            is_too_short = has_decreased & (slope_at_a < curvature * slope)
            is_too_long = has_decreased & (slope_at_a > -curvature * slope)
        else:
            is_too_short = jnp.zeros_like(has_decreased)
            is_too_long = jnp.zeros_like(has_decreased)

        lower = jnp.where(is_too_short, a, search.lower)
        upper = jnp.where(~has_decreased | is_too_long, a, search.upper)
        next_length = jnp.where(jnp.isinf(upper), 2 * a, (lower + upper) / 2)
        is_done = has_decreased & ~is_too_short & ~is_too_long
        return _Search(
            trials=search.trials + 1,
            length=next_length,
            best=jnp.where(has_decreased, a, search.best),
            lower=lower,
            upper=upper,
            is_done=is_done,
        )

    search = _Search(
        trials=jnp.int32(0),
        length=unit,
        best=zero,
        lower=zero,
        upper=jnp.full_like(loss, jnp.inf),
        is_done=jnp.bool_(False),
    )
    search = lax.while_loop(should_continue, bisect, search)
    return search.best, search.trials
