"""Ranks algorithms by the predicted time until a target accuracy, from measured numbers of steps.

The time of an algorithm is the product of two factors:

    seconds of a step    predicted from the network and the bytes that the algorithm declares
    steps to a target    measured by configs/studies/steps_to_target.py, relative to all_reduce

The steps were measured with one small model. docs/algorithms/choosing.md reports how well they transfer to
others.
"""

import json
import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args

import jax
import numpy as np
import optax

from jaxdist.errors import Refused
from jaxdist.plan.costs import on_machines
from jaxdist.plan.predict import METHODS, Prediction, exchange_seconds, over_a_period
from jaxdist.simulation.network import Network
from jaxdist.type_aliases import Params
from jaxdist.utils.text_tables import aligned

Split = Literal["iid", "by_label"]
TABLE = Path(__file__).with_name("steps_to_target.json")
BASELINE = "all_reduce"
# Both compute the same steps; only the first is measured.
SAME_STEPS = {"sharded_all_reduce": BASELINE}
# The largest ratio between the relative step counts of two tasks with similar data
# (docs/algorithms/choosing.md).
ERROR = 1.4
FARTHEST = 4  # advice is given for up to this many times the largest measured number of workers


class Start(NamedTuple):
    """What distinguishes an algorithm, and the line of code that creates it."""

    reason: str
    begin: str


STARTS = {
    "all_reduce": Start("every step uses all gradients", "jd.all_reduce(optax.sgd(0.1))"),
    "sharded_all_reduce": Start(
        "all_reduce with a sharded optimizer state", "jd.sharded_all_reduce(optax.sgd(0.1))"
    ),
    "gossip, ring": Start(
        "waits for two neighbors only", "jd.gossip(optax.sgd(0.1), jd.topology.ring(workers))"
    ),
    "gossip, ring, combine_while_adapt": Start(
        "sends while it computes",
        'jd.gossip(optax.sgd(0.1), jd.topology.ring(workers), order="combine_while_adapt")',
    ),
    "gossip, one_peer_exponential": Start(
        "one neighbor in each step",
        "jd.gossip(optax.sgd(0.1), jd.topology.one_peer_exponential(workers))",
    ),
    "exact_diffusion, ring": Start(
        "corrects the bias of non-IID data",
        "jd.exact_diffusion(optax.sgd(0.1), jd.topology.ring(workers))",
    ),
    "push_sum, exponential, delay 1": Start(
        "sends while it computes",
        "jd.push_sum(optax.sgd(0.1), jd.topology.exponential(workers), delay=1)",
    ),
    "local_sgd, period 8": Start(
        "sends in every 8th step", "jd.local_sgd(optax.sgd(0.1), period=8)"
    ),
    "diloco, period 100": Start(
        "sends in every 100th step",
        "jd.diloco(optax.sgd(0.1), optax.sgd(0.7, momentum=0.9, nesterov=True), period=100)",
    ),
    "diloco, period 30, sparse": Start(
        "sends 1/141 of the bytes, in every 30th step",
        "jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=30, compressor=jd.compress.error_feedback("
        "jd.compress.chunked_top_k(64, chunk=4096, bits=2), decay=0.95))",
    ),
}
_TIMED = "jd.Joint(folder, site=0, sites=2, quorum=1, round_seconds=60{}); simulated: jd.asynchronous_local"
STRAGGLERS = (
    "only jd.Joint with a quorum really does not wait for a slow worker; jd.asynchronous_local, jd.downpour "
    "and the other asynchronous algorithms run in lockstep on a simulated clock"
)
# For a slow worker, these algorithms have a variant that uses each worker at its own speed: (name, `Start`).
BY_SPEED = {
    BASELINE: (
        "all_reduce, balanced",
        Start("slow workers get fewer examples", "jd.balance(clock, total) for jd.data.deal"),
    ),
    "diloco, period 100": (
        "diloco, timed rounds",
        Start("sites do not wait for a slow site", _TIMED.format("")),
    ),
    "diloco, period 30, sparse": (
        "diloco, timed rounds, sparse",
        Start("sites do not wait, and send 1/141 of the bytes", _TIMED.format(", compressor=...")),
    ),
}


def start_of(method: str) -> Start:
    """The description and the code for a row of the advice."""
    return {**STARTS, **dict(BY_SPEED.values())}[method]


class Factor(NamedTuple):
    """The steps that an algorithm needs, relative to all_reduce; infinite if it did not reach the target.

    Attributes:
      median: the median over the seeds.
      low: the value of the best seed.
      high: the value of the worst seed.
    """

    median: float
    low: float
    high: float


class Row(NamedTuple):
    """The advice on one algorithm.

    Attributes:
      method: a key of `METHODS`, or a name in `BY_SPEED`.
      prediction: the predicted cost of a step.
      steps: the steps that it needs, relative to all_reduce; None if they were not measured.
    """

    method: str
    prediction: Prediction
    steps: Factor | None

    @property
    def seconds(self) -> float:
        """The seconds that it needs for the progress of one step of all_reduce; infinite if unknown."""
        return math.inf if self.steps is None else self.prediction.step_seconds * self.steps.median


def advise(
    params: Params,
    step_seconds: float,
    *,
    workers: int,
    network: Network,
    split: Split = "iid",
    machines: int | None = None,
    slower: float = 1.0,
) -> list[Row]:
    """Ranks the algorithms of `jaxdist.plan.predict.METHODS` by the predicted time until a target accuracy.

    Args:
      params: arrays or shapes.
      step_seconds: time of a worker's gradient.
      workers: number of workers.
      network: the link of each machine.
      split: `"iid"`: all workers have similar data; `"by_label"`: each has few of the labels.
      machines: the number of machines, whose workers share a link; None: one for each worker.
      slower: how many times as long the gradient of one of the workers takes. Above 1 the algorithms of
        `BY_SPEED` are added: they use all the time of all workers, and are assumed to need the same number of
        examples.

    Returns:
      One `Row` per algorithm, the fastest first; algorithms without a prediction are last.

    Raises:
      Refused: a number is not positive and finite, the split is unknown, `workers` is below 2 or more than 4
        times the largest measured number, or not a multiple of `machines`.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> from jaxdist.simulation.network import PRESETS
      >>> params = jax.ShapeDtypeStruct((10**8,), jnp.float32)
      >>> rows = advise(params, 0.2, workers=8, network=PRESETS["home_uplink"])
      >>> rows[0].method
      'diloco, period 30, sparse'
    """
    check_positive("step_seconds", step_seconds, "0.2")
    if not 1 <= slower < math.inf:
        raise Refused(
            f"slower={slower:g}: expected how many times slower a worker is, at least 1; write 3"
        )
    measured = nearest(workers)
    layout = on_machines(network, workers, workers if machines is None else machines)
    factors = steps_factors(split, measured)

    def row(name: str, method: str, compute_seconds: float) -> Row:
        prediction = over_a_period(
            METHODS[method](workers, optax.sgd(0.1)),
            params,
            workers=workers,
            compute_seconds=compute_seconds,
            exchange_seconds=partial(exchange_seconds, layout),
        )
        return Row(name, prediction, factors.get(SAME_STEPS.get(method, method)))

    rows = [row(method, method, slower * step_seconds) for method in METHODS]
    if slower > 1:
        shared = step_seconds * workers / (workers - 1 + 1 / slower)
        rows += [row(name, method, shared) for method, (name, _) in BY_SPEED.items()]
    return sorted(rows, key=lambda row: row.seconds)


def check_positive(name: str, value: float, example: str) -> None:
    """Rejects a number that is not positive and finite."""
    if not 0 < value < math.inf:
        raise Refused(f"{name}={value:g}: expected a finite number above 0; write {example}")


def params_of(model_bytes: float) -> jax.ShapeDtypeStruct:
    """The shape of float32 parameters of this size.

    >>> params_of(4e6)
    ShapeDtypeStruct(shape=(1000000,), dtype=float32)
    """
    check_positive("model_bytes", model_bytes, "500e6")
    return jax.ShapeDtypeStruct((math.ceil(model_bytes / 4),), np.float32)


def described(split: Split, workers: int) -> str:
    """A phrase that describes how the relative step counts were measured."""
    table = study()
    return (
        f"relative to all_reduce until test accuracy {table['target']:g}, median (range) over seeds; "
        f"MNIST-1D, {split}, {nearest(workers)} workers, {table['date']}"
    )


def study() -> dict[str, Any]:
    """The table that configs/studies/steps_to_target.py has written."""
    return json.loads(TABLE.read_text("utf-8"))


def nearest(workers: int) -> int:
    """The measured number of workers that is closest to this one, by ratio.

    >>> nearest(7)
    8
    >>> nearest(1000)
    Traceback (most recent call last):
      ...
    jaxdist.Refused: workers=1000: the numbers of steps were measured with up to ...
    """
    counts = sorted({row["workers"] for row in study()["rows"]})
    if workers < 2:
        raise Refused(f"workers={workers}: expected at least 2 workers; write workers=8")
    if workers > FARTHEST * counts[-1]:
        raise Refused(
            f"workers={workers}: the numbers of steps were measured with up to {counts[-1]} workers; write "
            f"at most {FARTHEST * counts[-1]}, or compare step times alone with jaxdist plan"
        )
    return min(counts, key=lambda count: abs(math.log(count / workers)))


def steps_factors(split: Split, workers: int) -> dict[str, Factor]:
    """The measured step counts relative to all_reduce, by algorithm.

    Args:
      split: see `advise`.
      workers: a measured number of workers.

    >>> steps_factors("iid", 8)["all_reduce"].median
    1.0
    """
    if split not in get_args(Split):
        raise Refused(
            f"split={split!r} was not measured; write one of {', '.join(get_args(Split))}"
        )
    steps = {
        row["method"]: np.array([math.inf if x is None else x for x in row["steps"]])
        for row in study()["rows"]
        if (row["split"], row["workers"]) == (split, workers)
    }
    baseline = float(np.median(steps[BASELINE]))
    return {
        name: Factor(*(float(of(seeds)) / baseline for of in (np.median, np.min, np.max)))
        for name, seeds in steps.items()
    }


def equally_fast(rows: Sequence[Row]) -> list[str]:
    """The algorithms that are as fast as the best one within the error of the prediction.

    The fastest is first, unless all_reduce is among them: as the simplest algorithm it then precedes the
    others.

    >>> cost = Prediction(0.1, 0.0, 0.1, 4e6)
    >>> medians = {"gossip, ring": 0.9, "all_reduce": 1.0, "diloco, period 100": 3.0}
    >>> equally_fast([Row(name, cost, Factor(x, x, x)) for name, x in medians.items()])
    ['all_reduce', 'gossip, ring']
    """
    equal = [row.method for row in rows if row.seconds <= ERROR * rows[0].seconds]
    return sorted(equal, key=lambda name: name != BASELINE)


def table(rows: Sequence[Row]) -> str:
    """Formats advice as a table.

    >>> cost = Prediction(0.1, 0.02, 0.12, 4e6)
    >>> print(table([Row("all_reduce", cost, Factor(1.0, 0.9, 1.2)), Row("gossip, ring", cost, None)]))
    algorithm     time  step s  compute  exchange  steps             reason                         start...
    all_reduce    1.0x    0.12      0.1      0.02  1.0 (0.9 to 1.2)  every step uses all gradients  jd.al...
    gossip, ring     -    0.12      0.1      0.02  not measured      waits for two neighbors only   jd.go...
    """
    head = ("algorithm", "time", "step s", "compute", "exchange", "steps", "reason", "start from")
    lines: list[tuple[str, ...]] = [head]
    for row in rows:
        relative = row.seconds / rows[0].seconds if row.seconds < math.inf else math.inf
        lines.append(
            (
                row.method,
                f"{relative:.1f}x" if relative < math.inf else "-",
                f"{row.prediction.step_seconds:.3g}",
                f"{row.prediction.compute_seconds:.3g}",
                f"{row.prediction.exchange_seconds:.3g}",
                _steps(row.steps),
                *start_of(row.method),
            )
        )
    return aligned(lines, numbers=(1, 2, 3, 4))


def _steps(factor: Factor | None) -> str:
    if factor is None:
        return "not measured"
    if factor.median == math.inf:
        return "target not reached"
    high = "not reached" if factor.high == math.inf else f"{factor.high:.1f}"
    return f"{factor.median:.1f} ({factor.low:.1f} to {high})"
