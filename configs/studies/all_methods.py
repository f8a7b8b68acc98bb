"""Compares all algorithms by their steps, bytes and simulated seconds to one accuracy, for the reference.

    python configs/studies/all_methods.py
    python docs/site/generate.py

An MLP on scikit-learn's digits, 8 images per worker and step. Every algorithm trains with six learning rates,
each twice the one before, with and without momentum, and all seeds in one program. The setting counts with
which all seeds have the accuracy first; if its rate is at an edge, the grid moves there (not if none
reaches it). It is chosen by test accuracy, so the numbers compare algorithms, not models. Periods, graphs and
compression are not tuned. All algorithms take about half an hour on one core.

Seconds are those of the larger model of networks.py, and of the slow worker of stragglers.py.
"""

import json
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from steps_to_target import (
    Programs,
    describe_code,
    initial,
    programs,
    report_older_rows,
    steps_to_target,
)
from stragglers import LOCAL_STEPS as PERIOD
from stragglers import SLOWER, WORKERS

import jaxdist as jd
from jaxdist.algorithms.base import size_bytes
from jaxdist.plan.predict import over_a_period
from jaxdist.type_aliases import Params

TABLE = Path(__file__).with_suffix(".json")
BATCH_SIZE, FULL_BATCH_SIZE = 8, 180
PARAMETERS, STEP_SECONDS = 100e6, 0.1
NETWORKS = {"fast": "infiniband_ndr", "slow": "ethernet_1g"}
EQUAL = jd.clock.constant(WORKERS)
ONE_SLOW = jd.clock.speeds([1.0] * (WORKERS - 1) + [1 / SLOWER])
BY_SPEED = {clock: jd.steps_by_speed(PERIOD, clock) for clock in (EQUAL, ONE_SLOW)}
RING = jd.topology.ring(WORKERS)
PAIRS = jd.topology.one_peer_hypercube(WORKERS)
# The least eigenvalue of the ring is -1/3; d2 needs more, and decentlam none below 0.
LAZY_RING = jd.topology.from_matrix(0.75 * RING.matrix() + 0.25 * np.eye(WORKERS))
OUTER = optax.sgd(0.7, momentum=0.5, nesterov=True)


class Setting(NamedTuple):
    """What a method is given: a point of the grid, and the speeds of the workers."""

    rate: Any
    momentum: Any
    clock: jd.clock.Clock

    @property
    def sgd(self) -> optax.GradientTransformation:
        """The inner rule."""
        return optax.sgd(self.rate, momentum=self.momentum)


class Method(NamedTuple):
    """A method with the arguments of this comparison.

    Attributes:
      make: a setting -> the algorithm.
      least_rate: where its grid begins, without momentum.
      messages_of: of an asynchronous method, whose clock knows no network: the synchronous one that would
        send as much between workers of equal speed, with a server that is split over the workers.
    """

    make: Callable[[Setting], jd.Algorithm]
    least_rate: float = 0.1
    messages_of: str | None = None


def served(make: Callable[..., jd.Algorithm], **arguments: Any) -> Method:
    """A method whose server takes a step for each gradient, and so needs lower rates."""
    return Method(lambda s: make(s.sgd, clock=s.clock, **arguments), 0.1 / WORKERS, "all_reduce")


# A method without `s.sgd` has a momentum of its own, 0.9; its grid is then one of twelve rates.
METHODS: dict[str, Method] = {
    "all_reduce": Method(lambda s: jd.all_reduce(s.sgd)),
    "sharded_all_reduce": Method(lambda s: jd.sharded_all_reduce(s.sgd)),
    "lbfgs": Method(lambda s: jd.lbfgs()),
    "noise_scale": Method(lambda s: jd.noise_scale(s.sgd)),
    "adascale": Method(lambda s: jd.adascale(s.sgd), 0.025),
    "local_sgd": Method(lambda s: jd.local_sgd(s.sgd, period=PERIOD)),
    "diloco": Method(lambda s: jd.diloco(s.sgd, OUTER, period=PERIOD)),
    "streaming_diloco": Method(
        lambda s: jd.streaming_diloco(s.sgd, OUTER, period=PERIOD, fragments=2)
    ),
    "federated": Method(
        lambda s: jd.federated(s.sgd, local_steps=PERIOD, correction=jd.scaffold())
    ),
    "slow_momentum": Method(
        lambda s: jd.slow_momentum(
            s.sgd, period=PERIOD, learning_rate=lambda _: s.rate, slow_momentum=0.5
        )
    ),
    "block_momentum": Method(lambda s: jd.block_momentum(s.sgd, period=PERIOD, momentum=0.5)),
    "gossip": Method(lambda s: jd.gossip(s.sgd, PAIRS)),
    "push_sum": Method(lambda s: jd.push_sum(s.sgd, jd.topology.one_peer_exponential(WORKERS))),
    "gradient_tracking": Method(lambda s: jd.gradient_tracking(s.sgd, PAIRS)),
    "exact_diffusion": Method(lambda s: jd.exact_diffusion(s.sgd, RING)),
    "d2": Method(lambda s: jd.d2(s.sgd, LAZY_RING)),
    "extra": Method(lambda s: jd.extra(s.sgd, RING)),
    "quasi_global_momentum": Method(
        lambda s: jd.quasi_global_momentum(lambda _: s.rate, PAIRS, momentum=0.9)
    ),
    "decentlam": Method(lambda s: jd.decentlam(lambda _: s.rate, LAZY_RING, momentum=0.9)),
    "relay": Method(lambda s: jd.relay(s.sgd, jd.topology.tree(WORKERS))),
    "event_triggered": Method(lambda s: jd.event_triggered(s.sgd, RING, threshold=0.1)),
    "downpour": served(jd.downpour),
    "stale_synchronous": served(jd.stale_synchronous, bound=3),
    "asynchronous_local": Method(
        lambda s: jd.asynchronous_local(
            s.sgd,
            jd.delayed_nesterov(0.7, 0.5, every=WORKERS),
            clock=s.clock,
            local_steps=BY_SPEED[s.clock],
        ),
        messages_of="local_sgd",
    ),
    "delay_compensated": served(jd.delay_compensated, strength=1.0),
    "hogwild": served(jd.hogwild),
    "elastic_averaging": Method(
        lambda s: jd.elastic_averaging(
            s.sgd, period=PERIOD, attraction=0.9 / WORKERS, clock=s.clock
        ),
        messages_of="local_sgd",
    ),
    "pairwise": Method(lambda s: jd.pairwise(s.sgd, PAIRS, clock=s.clock), messages_of="gossip"),
    "delayed": Method(lambda s: jd.delayed(s.sgd, delay=1)),
    "choco": Method(lambda s: jd.choco(s.sgd, RING, jd.compress.top_k(0.01), consensus_step=0.1)),
    # Blank pixels and inactive ReLUs have gradients of 0. If those always vote +1, no setting is enough.
    "sign_majority": Method(lambda s: jd.sign_majority(s.sgd), 0.002),
    "one_bit_adam": Method(lambda s: jd.one_bit_adam(s.rate, warmup_steps=2 * PERIOD), 0.002),
    "dgc": Method(lambda s: jd.dgc(s.rate, ratio=0.01)),
    "demo": Method(
        lambda s: jd.demo(optax.chain(optax.scale_by_sign(), s.sgd), chunk=(64, 64), keep=32), 0.002
    ),
}


def compiled(name: str, clock: jd.clock.Clock, task: jd.tasks.Task, params: Params) -> Programs:
    """The training of a method for a grid of pairs (rate, momentum), which stand in place of rates."""
    if name == "sharded_all_reduce":  # takes the same steps, and no rule whose rate is traced
        name = "all_reduce"

    def make(workers: int, rule: optax.GradientTransformation) -> jd.Algorithm:
        # `programs` hands on its rate only inside SGD, whose first update is -rate times the gradient.
        pair, _ = rule.update(-jnp.ones(2), rule.init(jnp.ones(2)))
        return METHODS[name].make(Setting(*pair, clock))

    return programs(make, task, params)


def tuned(train: Callable[..., Any], least_rate: float) -> dict[str, Any]:
    """The best setting and its steps for each seed, on a grid that moves while the best is at an edge.

    Args:
      train: `train(rates=grid)` -> the result of `steps_to_target`.
      least_rate: where the grid begins.
    """
    edges = set()
    while True:
        plain = [least_rate * 2**i for i in range(6)]
        # The middle first, for the first of equally good settings counts.
        plain = [plain[i] for i in (2, 3, 1, 4, 0, 5)]
        grid = [pair for rate in plain for pair in ((rate, 0.0), (rate / 6, 0.9))]
        best, steps = train(rates=grid)
        place = plain[grid.index(best) // 2]
        edge = {min(plain): 1 / 8, max(plain): 8}.get(place)
        if edge is None or 1 / edge in edges:
            return {"learning_rate": float(f"{best[0]:.3g}"), "momentum": best[1], "steps": steps}
        edges.add(edge)
        least_rate *= edge


def median(steps: list[int | None]) -> int | None:
    """The middle of the seeds; None: not reached."""
    return sorted(steps, key=lambda count: count or np.inf)[len(steps) // 2]


def on_networks(name: str, shapes: Params, steps: int) -> dict[str, float]:
    """The bytes of a worker of the MLP in so many steps, and the seconds of the larger model."""
    algorithm = METHODS[METHODS[name].messages_of or name].make(Setting(0.1, 0.0, EQUAL))
    # The whole run as one period, so that a warm-up counts too.
    run = algorithm.synchronization._replace(start=0, period=steps)
    larger = 4 * PARAMETERS / size_bytes(shapes)
    costs = {}
    for label, preset in NETWORKS.items():
        link = jd.network.PRESETS[preset]
        link = replace(link, bytes_per_second=link.bytes_per_second / larger)
        step = over_a_period(
            algorithm._replace(synchronization=run),
            shapes,
            workers=WORKERS,
            compute_seconds=STEP_SECONDS * gradients_per_step(name),
            exchange_seconds=lambda exchange, sent, link=link: max(exchange.seconds(link, sent)),
            overlap=True,
        )
        costs |= {"bytes": round(steps * step.bytes), label: round(steps * step.step_seconds, 2)}
    return costs


def gradients_per_step(name: str) -> int:
    """A worker's work in batches; L-BFGS reads all data for its gradient, and at least once for a trial."""
    return 2 * FULL_BATCH_SIZE // BATCH_SIZE if name == "lbfgs" else 1


def of_ticks(name: str, clock: jd.clock.Clock, ticks: int) -> tuple[int, float]:
    """The gradients of all workers and the seconds in some ticks; neither depends on what is learned."""
    algorithm = METHODS[name].make(Setting(0.1, 0.0, clock))
    trainer = jd.execute(algorithm, lambda x, target, key: (x * target, {}), workers=WORKERS)
    state = trainer.init(jnp.zeros(()))
    for _ in range(ticks):
        state, metrics = trainer.step(state, np.zeros(WORKERS, np.float32))
    parts = jax.tree.leaves(state.shared, is_leaf=lambda part: isinstance(part, jd.clock.Times))
    (times,) = (part for part in parts if isinstance(part, jd.clock.Times))
    return int(times.counts.sum()), STEP_SECONDS * float(metrics["simulated_seconds"])


class Repeated(NamedTuple):
    """The first batch of a stream at every step, as L-BFGS needs it."""

    stream: jd.data.Stream
    workers: int = WORKERS

    def batches(self, start: int, count: int) -> Any:
        """Leaves `[count, workers, examples, ...]`."""
        return jax.tree.map(lambda x: np.stack([x] * count), self.stream.batch(0))


def digits(name: str, split: str, seed: int) -> jd.tasks.Task:
    """The task of a method."""
    if name != "lbfgs":
        return jd.tasks.digits(WORKERS, batch_size=BATCH_SIZE, split=split, seed=seed)
    task = jd.tasks.digits(WORKERS, batch_size=FULL_BATCH_SIZE, split=split, seed=seed)
    return task._replace(stream=Repeated(task.stream))


def measured(
    name: str, splits: tuple[str, ...], *, seeds: int, target: float, most: int
) -> list[dict[str, Any]]:
    """The rows of a method, one for each split; costs are those of the median, and missing without one."""
    method, task = METHODS[name], digits(name, "iid", 0)
    params, shapes = initial(task, seeds), jax.eval_shape(task.init, jax.random.key(0))
    trainings = {clock: compiled(name, clock, task, params) for clock in (EQUAL, ONE_SLOW)}

    def best(clock: jd.clock.Clock, split: str) -> dict[str, Any]:
        tasks = [digits(name, split, seed) for seed in range(seeds)]

        def train(rates: Any, every: int = PERIOD) -> Any:
            return steps_to_target(
                trainings[clock], tasks, target=target, most=most, rates=rates, every=every
            )

        if name == "lbfgs":  # has no rate, and takes few steps
            return {"steps": train([(0.0, 0.0)], every=1)[1]}
        return tuned(train, method.least_rate)

    rows = []
    for split in splits:
        row = {"method": name, "split": split, **best(EQUAL, split)}
        if steps := median(row["steps"]):
            row |= {"median": steps * gradients_per_step(name), **on_networks(name, shapes, steps)}
        if method.messages_of:
            # Stale gradients change what is learned, so these train again.
            row["ticks"] = again = best(ONE_SLOW, split)
            if ticks := median(again["steps"]):
                again["gradients"], seconds = of_ticks(name, ONE_SLOW, ticks)
                row["straggler"] = round(seconds, 2)
        elif steps:
            row["straggler"] = round(row["median"] * SLOWER * STEP_SECONDS, 2)
        rows.append(row)
    return rows


def study(
    *,
    methods: tuple[str, ...] = tuple(METHODS),
    splits: tuple[Literal["iid", "by_label"], ...] = ("iid", "by_label"),
    seeds: int = 3,
    target: float = 0.96,
    most: int = 1000,
    output: Path = TABLE,
) -> None:
    """Measures methods and writes the table; rows that it does not measure again are kept.

    Args:
      methods: keys of `METHODS`.
      splits: how the data are split over the workers.
      seeds: the number of seeds; the median counts.
      target: the test accuracy to reach.
      most: steps after which a run has failed.
      output: the file of the table.
    """
    head = {"seeds": seeds, "target": target, "most_steps": most}
    table = json.loads(output.read_text()) if output.exists() else {**head, "rows": []}
    if {**table, **head} != table:
        raise jd.Refused(
            f"the rows of {output} were not measured with {head}; write --output other.json"
        )
    rows = {(row["method"], row["split"]): row for row in table["rows"]}
    origin = describe_code()
    for name in methods:
        for row in measured(name, splits, seeds=seeds, target=target, most=most):
            rows[name, row["split"]] = row | origin
            print(row, flush=True)
        lines = ",\n".join(f"  {json.dumps(row)}" for row in rows.values())
        dated = json.dumps({"date": time.strftime("%Y-%m-%d"), **head})
        output.write_text(f'{dated[:-1]}, "rows": [\n{lines}\n]}}\n')
    report_older_rows(rows.values(), origin["code"])


if __name__ == "__main__":
    tyro.cli(study)
