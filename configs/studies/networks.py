"""Compares algorithms by their time to a test accuracy on networks from 10 Mb/s to 400 Gb/s.

    python configs/studies/networks.py --picture networks.png

The time is the product of two factors:

    steps to the target    measured: an MLP of 4,810 parameters on scikit-learn's digits, split at random
    seconds of a step      computed: the gradient, then the messages on links without other traffic

The seconds are those of a larger model, with `--parameters` and `--step-seconds`. Of this model a algorithm
sends the same share as of the MLP. Compression takes no time. Every algorithm trains with four learning rates
and eight seeds in one program, and the best rate counts.
"""

from collections.abc import Callable
from pathlib import Path

import jax
import numpy as np
import optax
import tyro
from heterogeneous_data import ring, save
from matplotlib.figure import Figure
from steps_to_target import Make, initial, programs, steps_to_target

import jaxdist as jd
from jaxdist.algorithms.base import size_bytes
from jaxdist.plan.predict import over_a_period
from jaxdist.type_aliases import Params

Network = jd.network.Network
RATES = (0.03, 0.1, 0.3, 1.0)
SPARSE = jd.compress.top_k(0.01)
CHUNKS = jd.compress.chunked_top_k(64, chunk=4096, bits=2)
METHODS: dict[str, Make] = {
    "all_reduce": lambda n, rule: jd.all_reduce(rule),
    "all_reduce, power_sgd": lambda n, rule: jd.all_reduce(rule, reducer=jd.compress.power_sgd(1)),
    "all_reduce, top_k": lambda n, rule: jd.all_reduce(
        rule, compressor=jd.compress.error_feedback(SPARSE)
    ),
    "diloco, 20 steps": lambda n, rule: jd.diloco(
        rule, optax.sgd(0.7, momentum=0.9, nesterov=True), period=20
    ),
    "diloco, 20 steps, sparse": lambda n, rule: jd.diloco(
        rule, optax.sgd(1.0), period=20, compressor=jd.compress.error_feedback(CHUNKS, decay=0.95)
    ),
    "choco, top_k": lambda n, rule: jd.choco(rule, ring(n), SPARSE, consensus_step=0.1),
}
# Seconds of the messages, from the bytes and the workers, where they are not those of one all-reduce: the
# factors of PowerSGD are reduced one after the other.
MESSAGES: dict[str, Callable[[Network, float, int], float]] = {
    "all_reduce, power_sgd": lambda link, sent, n: 2 * jd.network.all_reduce(link, sent / 2, n),
}


def seconds_of_a_step(
    method: str,
    params: Params,
    link: Network,
    *,
    workers: int,
    parameters: float,
    compute_seconds: float,
) -> float:
    """The average time of a step of a method, for a model of another size.

    Args:
      method: a key of `METHODS`.
      params: the model whose bytes the method declares, arrays or shapes.
      link: the link of each worker.
      workers: the number of workers.
      parameters: of the larger model, float32.
      compute_seconds: the time of its gradient.
    """
    larger = 4 * parameters / size_bytes(params)

    def seconds(exchange: jd.waiting.Exchange, sent: int) -> float:
        if method in MESSAGES:
            return MESSAGES[method](link, larger * sent, workers)
        return max(exchange.seconds(link, larger * sent))

    return over_a_period(
        METHODS[method](workers, optax.sgd(0.1)),
        params,
        workers=workers,
        compute_seconds=compute_seconds,
        exchange_seconds=seconds,
    ).step_seconds


def study(
    *,
    workers: int = 8,
    batch_size: int = 8,
    target: float = 0.97,
    most: int = 1500,
    seeds: int = 8,
    parameters: float = 100e6,
    step_seconds: float = 0.1,
    latency_seconds: float = 5e-5,
    picture: Path = Path("networks.png"),
) -> None:
    """Measures the steps of all methods, prints where each is the fastest, and draws their times.

    Args:
      workers: the number of workers.
      batch_size: images per worker and step.
      target: the test accuracy to reach.
      most: steps after which a run has failed.
      seeds: the number of seeds; the median counts.
      parameters: of the model whose seconds are computed, float32.
      step_seconds: the time of its gradient.
      latency_seconds: of a message, on all networks.
      picture: the file of the plot.
    """
    tasks = [jd.tasks.digits(workers, batch_size=batch_size, seed=seed) for seed in range(seeds)]
    params = initial(tasks[0], seeds)
    median = {}
    for name, make in METHODS.items():
        rate, steps = steps_to_target(
            programs(make, tasks[0], params),
            tasks,
            target=target,
            most=most,
            rates=RATES,
            every=10,
        )
        print(f"{name:26}steps {steps} at learning rate {rate}", flush=True)
        median[name] = np.median([np.inf if x is None else x for x in steps])
        if np.isinf(median[name]):
            raise jd.Refused(
                f"{name} did not reach test accuracy {target:g} in {most} steps; write --most {2 * most}"
            )
    shapes = jax.eval_shape(tasks[0].init, jax.random.key(0))
    gigabits = np.geomspace(0.01, 400, 200)
    links = [Network(f"{x:g} Gb/s", latency_seconds, x * 1e9 / 8, "assumed") for x in gigabits]
    size = {"workers": workers, "parameters": parameters, "compute_seconds": step_seconds}
    times = {
        name: np.array([seconds_of_a_step(name, shapes, link, **size) for link in links])
        * (steps / median["all_reduce"] / step_seconds)
        for name, steps in median.items()
    }
    report(gigabits, times)
    draw(gigabits, times, picture)


def report(gigabits: np.ndarray, times: dict[str, np.ndarray]) -> None:
    """Prints the fastest method of each range of bandwidths, and its gain over `all_reduce` at both ends."""
    fastest = np.argmin([*times.values()], axis=0)
    ends = np.flatnonzero(np.diff(fastest)).tolist()
    print(f"\n{'fastest':26}{'from, Gb/s':>12}{'to, Gb/s':>12}{'gain over all_reduce':>24}")
    for first, last in zip([0, *(end + 1 for end in ends)], [*ends, len(fastest) - 1], strict=True):
        name = [*times][fastest[first]]
        gains = (times["all_reduce"] / times[name])[[first, last]]
        print(
            f"{name:26}{gigabits[first]:12.3g}{gigabits[last]:12.3g}"
            f"{f'{gains[0]:.1f} to {gains[1]:.1f}':>24}"
        )


def draw(gigabits: np.ndarray, times: dict[str, np.ndarray], picture: Path) -> None:
    """Draws the times against the bandwidth. Each line has its name at the slowest network."""
    axes = (figure := Figure(figsize=(8, 5), layout="constrained")).subplots()
    height = 0.0
    for name in sorted(times, key=lambda name: times[name][0]):
        (line,) = axes.plot(gigabits, times[name])
        height = max(times[name][0], 1.6 * height)  # names do not overlap
        axes.text(gigabits[0], height, f"{name} ", ha="right", va="center", color=line.get_color())
    axes.margins(x=0)
    axes.yaxis.tick_right()
    axes.yaxis.set_label_position("right")
    axes.set(xscale="log", yscale="log")
    axes.set_xticks(
        [0.01, 0.1, 1, 10, 100, 400], ["10 Mb/s", "100 Mb/s", "1 Gb/s", "10", "100", "400"]
    )
    save(
        figure,
        picture,
        xlabel="bandwidth of a worker",
        ylabel="time to the target; 1: all_reduce without messages",
    )


if __name__ == "__main__":
    tyro.cli(study)
