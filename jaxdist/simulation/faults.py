"""Simulated faults: links that drop messages and workers that drop out, drawn inside the compiled step."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import Refused
from jaxdist.utils import keys
from jaxdist.worker import scope
from jaxdist.worker.scope import Masks

__all__ = ["Faults", "link_loss", "worker_loss", "workers_lost"]


class Faults(NamedTuple):
    """A schedule of faults, as functions of the shared step, so that all workers agree on them.

    Attributes:
      alive: `alive(step, workers)` -> bool `[workers]`: which workers take part. None means all.
      dropped: `dropped(step, workers)` -> bool `[workers, workers]`: which messages are lost; rows are
        receivers. None means no message is lost.
      gone: workers that leave and never come back.
    """

    alive: Callable[[jax.Array, int], jax.Array] | None = None
    dropped: Callable[[jax.Array, int], jax.Array] | None = None
    gone: frozenset[int] = frozenset()


def link_loss(probability: float, *, seed: int) -> Faults:
    """Every link fails at every step with the same probability, in both directions at once.

    Args:
      probability: from 0 to 1.
      seed: seed of the draws. Which links fail depends only on the seed and the step.

    Raises:
      Refused: the probability is out of range.
    """
    _check("link_loss", probability)
    seed = keys.check_seed(seed)

    def dropped(step: jax.Array, workers: int) -> jax.Array:
        draw = jax.random.bernoulli(_key(seed, step), probability, (workers, workers))
        once = jnp.triu(draw, 1)
        return once | once.T

    return Faults(dropped=dropped)


def worker_loss(probability: float, *, seed: int) -> Faults:
    """Every worker drops out at every step with the same probability, independently of other steps.

    If all workers would drop out at a step, all take part.

    Args:
      probability: from 0 to 1.
      seed: seed of the draws.

    Raises:
      Refused: the probability is out of range.
    """
    _check("worker_loss", probability)
    seed = keys.check_seed(seed)

    def alive(step: jax.Array, workers: int) -> jax.Array:
        up = ~jax.random.bernoulli(_key(seed, step), probability, (workers,))
        return up | ~up.any()

    return Faults(alive=alive)


def workers_lost(workers: Sequence[int], *, start: int = 0, stop: int | None = None) -> Faults:
    """The given workers drop out from step `start` until step `stop`.

    Args:
      workers: the workers that drop out.
      start: the first step without them.
      stop: the step at which they come back. None means never.

    Raises:
      Refused: `workers` is empty, or `stop` is not after `start`.
    """
    if not workers or (stop is not None and stop <= start):
        raise Refused(
            f"workers_lost({list(workers)}, start={start}, stop={stop}): expected a worker, and a stop after "
            "the start; write for example workers_lost([3], start=100, stop=200)"
        )

    def alive(step: jax.Array, count: int) -> jax.Array:
        if max(workers) >= count:
            raise Refused(
                f"workers_lost names worker {max(workers)}, but the run has {count} workers; write numbers "
                f"from 0 to {count - 1}"
            )
        away = (step >= start) & (True if stop is None else step < stop)
        named = np.isin(np.arange(count), np.asarray(workers))
        return ~(away & jnp.asarray(named))

    return Faults(alive=alive, gone=frozenset(workers) if stop is None else frozenset())


def masks(faults: Faults, step: jax.Array, workers: int) -> Masks:
    """The faults of one step, as arrays."""
    return Masks(
        None if faults.alive is None else faults.alive(step, workers),
        None if faults.dropped is None else faults.dropped(step, workers),
        faults.gone,
    )


@contextlib.contextmanager
def happening(*these: Masks) -> Iterator[None]:
    """Applies these faults, in addition to the current ones, to everything that is traced inside.

    Raises:
      Refused: all workers would drop out forever.
    """
    both = reduce(_both, these, current())
    if both.alive is not None and len(both.gone) == len(both.alive):
        raise Refused(
            f"the workers {sorted(both.gone)} never come back, and there are no others; name fewer workers, "
            "or give a stop to jd.faults.workers_lost"
        )
    with scope.with_faults(both):
        yield


def _both(a: Masks, b: Masks) -> Masks:
    def merged(a: Any, b: Any, how: Callable[[Any, Any], Any]) -> Any:
        return (b if a is None else a) if a is None or b is None else how(a, b)

    return Masks(
        merged(a.alive, b.alive, jnp.logical_and),
        merged(a.dropped, b.dropped, jnp.logical_or),
        a.gone | b.gone,
        b.method or a.method,
    )


def current() -> Masks:
    """The faults of the step that is being traced."""
    return scope.current().faults


def refuse_away(reason: str, cure: str) -> None:
    """Raises an error if workers drop out; for algorithms that need all workers. Call it while tracing.

    Args:
      reason: why the algorithm needs all workers, as a clause.
      cure: the suggested fix.

    Raises:
      Refused: the current faults make workers drop out.
    """
    now = current()
    if now.alive is not None:
        raise Refused(
            f"jd.faulty makes workers drop out, but {now.method or 'this method'} cannot continue without "
            f"them: {reason}; {cure}"
        )


def refuse_gone() -> None:
    """Raises an error if workers never come back; for algorithms whose corrections sum to zero."""
    now = current()
    if now.gone:
        raise Refused(
            f"the workers {sorted(now.gone)} never come back, and their last gradients would stay in the "
            f"corrections of {now.method or 'this algorithm'} for good; give a stop to "
            "jd.faults.workers_lost, remove them with jd.resize, or write jd.gossip(optimizer, topology)"
        )


def refuse_any(reason: str, cure: str) -> None:
    """Raises an error for any fault; for algorithms that tolerate none. Call it while tracing.

    Args:
      reason: why the algorithm tolerates no faults, as a clause.
      cure: the suggested fix.

    Raises:
      Refused: there are faults.
    """
    now = current()
    if now.alive is not None or now.dropped is not None:
        raise Refused(f"{now.method or 'this method'} cannot run under jd.faulty: {reason}; {cure}")


def _key(seed: int, step: jax.Array) -> jax.Array:
    return jax.random.fold_in(keys.key(seed), step)


def _check(name: str, probability: float) -> None:
    if not 0 <= probability <= 1:
        raise Refused(
            f"probability={probability!r} of {name} is not in 0..1; write {name}(0.01, seed=0)"
        )
