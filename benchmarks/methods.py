"""Every algorithm compared with the same arithmetic written by hand, with all workers on one device."""

import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

import jaxdist as jd
from benchmarks import alternating, by_hand
from benchmarks.by_hand.problem import WORKERS, examples, loss, parameters
from jaxdist.errors import Refused
from jaxdist.execution.sharding.state_sharding import default_mesh

PyTree = Any
STEPS = 12  # a multiple of every period
# The largest difference that float32 rounding explains, relative to how far the parameters have moved.
ROUNDING = 2e-3
HEAD = "| nanoseconds | hand-written JAX | jaxdist | hand-written with the same safeguards |"


class Cost(NamedTuple):
    """What an algorithm costs.

    Attributes:
      name: of the catalogue.
      by_hand: nanoseconds a step for each parameter of each worker.
      ours: the same figure for jaxdist, as text.
      alike: that for plain JAX that has the safeguards of jaxdist; empty if there is no such program.
      again: the time of a second copy of the hand-written program, relative to the first.
    """

    name: str
    by_hand: float
    ours: str
    alike: str
    again: float


class Programs(NamedTuple):
    """The two programs of a row, each compiled once; both scan over steps and are given their state to keep.

    Attributes:
      trainer: of jaxdist, with all workers on one device.
      scan: `scan(state, batches)` runs the hand-written algorithm.
    """

    trainer: jd.Trainer
    scan: Any


def programs(pair: by_hand.Pair) -> Programs:
    """The programs of an algorithm."""
    mesh = default_mesh(WORKERS, jax.devices()[:1])
    return Programs(jd.execute(pair.algorithm, loss, workers=WORKERS, mesh=mesh), scan_of(pair))


def scan_of(pair: by_hand.Pair) -> Any:
    """The hand-written program of an algorithm."""
    return jax.jit(lambda state, batches: lax.scan(pair.step, state, batches), donate_argnums=0)


def begin(pair: by_hand.Pair, width: int) -> Any:
    """The initial state of the hand-written algorithm, in arrays that may be donated."""
    return jax.tree.map(jnp.copy, pair.init(parameters(width)))


def difference(pair: by_hand.Pair, both: Programs, width: int) -> float:
    """How far apart the two programs are after some steps, relative to how far the parameters have moved."""
    start, batches = parameters(width), examples(width, STEPS)
    trainer = both.trainer
    ours, _ = trainer.steps(trainer.init(start), trainer.put_batch(batches, leading=1))
    state, _ = both.scan(begin(pair, width), batches)

    def distance(a: PyTree, b: PyTree) -> float:
        squares = jax.tree.map(
            lambda x, y: float(np.square(np.float64(x) - np.asarray(y)).sum()), a, b
        )
        return sum(jax.tree.leaves(squares)) ** 0.5

    reached = jax.tree.map(np.asarray, trainer.gradient_at(ours))
    by_now = jax.tree.map(lambda x, of: np.broadcast_to(x, of.shape), pair.points(state), reached)
    begun = jax.tree.map(lambda x, of: np.broadcast_to(x, of.shape), start, reached)
    return distance(reached, by_now) / distance(reached, begun)


def turn(program: Any, state: Any, batches: PyTree) -> Callable[[], Any]:
    """What is timed: all steps once, from where the last turn ended."""
    states = [state]

    def run() -> Any:
        states[0], reported = program(states[0], batches)
        return jax.block_until_ready(reported)

    return run


def cost(name: str, width: int, rounds: int) -> Cost:
    """Times an algorithm and its hand-written baseline, after checking that they take the same steps."""
    start, batches = parameters(width), examples(width, STEPS)
    pairs = {"hand": by_hand.METHODS[name]()}
    if name in by_hand.ALIKE:
        pairs["alike"] = by_hand.ALIKE[name]()
    scans = {label: scan_of(pair) for label, pair in pairs.items()}
    trainer = programs(pairs["hand"]).trainer
    for label, pair in pairs.items():
        apart = difference(pair, Programs(trainer, scans[label]), width)
        if not apart < ROUNDING:
            raise AssertionError(
                f"{name}: the two programs differ by {apart:.1e} after {STEPS} steps"
            )
    by_turns = {
        label: turn(scan, begin(pairs[label], width), jax.device_put(batches))
        for label, scan in scans.items()
    }
    by_turns["again"] = turn(scans["hand"], begin(pairs["hand"], width), jax.device_put(batches))
    by_turns["ours"] = turn(
        trainer.steps, trainer.init(start), trainer.put_batch(batches, leading=1)
    )
    measured = alternating.seconds(by_turns, rounds)
    numbers = STEPS * WORKERS * sum(x.size for x in jax.tree.leaves(start))
    hand = measured["hand"]
    nanoseconds = 1e9 * float(np.median(hand)) / numbers
    ours, alike = (
        alternating.scaled(nanoseconds, measured[of] / hand) if of in measured else ""
        for of in ("ours", "alike")
    )
    return Cost(name, nanoseconds, ours, alike, float(np.median(measured["again"] / hand)))


def measure(*, methods: tuple[str, ...] = (), width: int = 512, rounds: int = 7) -> str:
    """Time per parameter and step of every algorithm, and of the same arithmetic written by hand.

    Args:
      methods: names of the catalogue; none: all
      width: of four square matrices, which with their biases are the parameters
      rounds: how often each program is timed
    """
    unknown = set(methods) - set(by_hand.METHODS)
    if unknown:
        raise Refused(
            f"no method is called {', '.join(unknown)}; write some of {', '.join(by_hand.METHODS)}"
        )
    size = sum(x.size for x in jax.tree.leaves(parameters(width)))
    return report([cost(name, width, rounds) for name in methods or by_hand.METHODS], size)


def report(costs: Sequence[Cost], size: int) -> str:
    """The text of the section, for models of `size` parameters."""
    rows = (
        f"| `{x.name}` | {alternating.figure(x.by_hand)} | {x.ours} | {x.alike} |" for x in costs
    )
    left_out = "; ".join(f"`{name}`: {reason}" for name, reason in by_hand.NOT_MEASURED.items())
    about = f"There are {WORKERS} workers with {size:,} parameters each."
    noise = alternating.noise(cost.again for cost in costs)
    return "\n".join(
        [HEAD, "|---" * 4 + "|", *rows, "", f"{about} {noise} Not measured: {left_out}."]
    )
