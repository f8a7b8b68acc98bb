"""Predicts step times at scale from a simple model of compute and communication.

With F the floating-point operations of each operation of a worker's gradient, M the bytes that it reads and
writes, k the number of the worker's chips, and u the assumed utilisation of their peak rate,

    compute  = sum of max(F / (u peak), M / bandwidth of the memory) / k
    exchange = time of the bytes that the algorithm declares

A step takes the sum of both, or the longer of the two if the exchange does not depend on the gradient of the
step and its rounds do not vary. `jaxdist/plan/costs.py` has the cost of an exchange.

The model leaves out the optimizer, stragglers, input, host, routing around failed links, and communication
between the chips of one worker. `docs/reference/plan_reference.md` compares it with published measurements.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from jaxdist import audit, compress, topology
from jaxdist.algorithms.base import Algorithm, bytes_at_steps, has_no_peer, size_bytes
from jaxdist.algorithms.decentralized.exact_diffusion import exact_diffusion
from jaxdist.algorithms.decentralized.gossip import gossip
from jaxdist.algorithms.decentralized.push_sum import push_sum
from jaxdist.algorithms.local_updates.diloco import diloco
from jaxdist.algorithms.local_updates.local_sgd import local_sgd
from jaxdist.algorithms.synchronous.all_reduce import all_reduce
from jaxdist.algorithms.synchronous.sharded_all_reduce import sharded_all_reduce
from jaxdist.errors import Refused
from jaxdist.plan import roofline
from jaxdist.plan.costs import Layout, all_gather_seconds, all_reduce_seconds, neighbors_seconds
from jaxdist.plan.roofline import Operation
from jaxdist.simulation.waiting import Exchange
from jaxdist.type_aliases import Params
from jaxdist.utils.text_tables import aligned

# The assumed fraction of the peak rate, between the values that are reported for small and large models.
UTILISATION = 0.4


class Prediction(NamedTuple):
    """The predicted cost of a step, averaged over the period of the algorithm.

    Attributes:
      compute_seconds: time of the gradient.
      exchange_seconds: time of the communication, overlapped or not.
      step_seconds: time of the step.
      bytes: bytes sent by one worker.
    """

    compute_seconds: float
    exchange_seconds: float
    step_seconds: float
    bytes: float

    @property
    def efficiency(self) -> float:
        """The share of time spent on gradients: weak-scaling efficiency relative to one worker."""
        return self.compute_seconds / self.step_seconds


# Common algorithms with typical settings: `method(workers, inner)`, with `inner` the optimizer of each
# worker. `jaxdist plan` adds the algorithm of the config. The outer optimizer of DiLoCo is that of its paper.
METHODS: dict[str, Callable[[int, optax.GradientTransformation], Algorithm]] = {
    "all_reduce": lambda workers, inner: all_reduce(inner),
    "sharded_all_reduce": lambda workers, inner: sharded_all_reduce(inner),
    "gossip, ring": lambda workers, inner: gossip(inner, topology.ring(workers)),
    "gossip, ring, combine_while_adapt": lambda workers, inner: gossip(
        inner, topology.ring(workers), order="combine_while_adapt"
    ),
    "gossip, one_peer_exponential": lambda workers, inner: gossip(
        inner, topology.one_peer_exponential(workers)
    ),
    "exact_diffusion, ring": lambda workers, inner: exact_diffusion(inner, topology.ring(workers)),
    "push_sum, exponential, delay 1": lambda workers, inner: push_sum(
        inner, topology.exponential(workers), delay=1
    ),
    "local_sgd, period 8": lambda workers, inner: local_sgd(inner, period=8),
    "diloco, period 100": lambda workers, inner: diloco(
        inner, optax.sgd(0.7, momentum=0.9, nesterov=True), period=100
    ),
    "diloco, period 30, sparse": lambda workers, inner: diloco(
        inner,
        optax.sgd(1.0),
        period=30,
        compressor=compress.error_feedback(
            compress.chunked_top_k(64, chunk=4096, bits=2), decay=0.95
        ),
    ),
}


def predict(
    algorithm: Algorithm,
    params: Params,
    layout: Layout,
    *,
    flops: float,
    utilisation: float = UTILISATION,
    overlap: bool = False,
    operations: Sequence[Operation] = (),
) -> Prediction:
    """Predicts the average cost of a step, without start-up.

    Args:
      algorithm: an algorithm that declares `synchronization` and `bytes_per_step`.
      params: arrays or shapes.
      layout: the layout of its workers.
      flops: floating-point operations of one worker's gradient (`gradient_cost`).
      utilisation: assumed share of the peak rate that the gradient reaches.
      overlap: whether each variant of a step is compiled separately (`jd.execute(..., overlap=True)`).
      operations: those of one worker's gradient (`gradient_cost`); if empty, memory bandwidth is ignored.

    Returns:
      A `Prediction`.

    Raises:
      Refused: the algorithm does not declare its synchronization or its bytes.

    Example:
      >>> import jax.numpy as jnp
      >>> from jaxdist.plan.costs import lay_out
      >>> params, layout = jnp.zeros(10**6), lay_out("v5e:16x16", 1024)
      >>> found = predict(METHODS["all_reduce"](1024, optax.sgd(0.1)), params, layout, flops=1e12)
      >>> f"{1e3 * found.compute_seconds:.1f} + {1e3 * found.exchange_seconds:.1f} ms"
      '12.7 + 0.3 ms'
    """
    work = operations or [Operation(flops, 0)]
    compute = roofline.seconds(work, layout.chip, utilisation=utilisation) / layout.chips
    workers = layout.workers_in_slice * layout.slices
    return over_a_period(
        algorithm,
        params,
        workers=workers,
        compute_seconds=compute,
        exchange_seconds=partial(exchange_seconds, layout),
        overlap=overlap,
    )


def over_a_period(
    algorithm: Algorithm,
    params: Params,
    *,
    workers: int,
    compute_seconds: float,
    exchange_seconds: Callable[[Exchange, int], float],
    overlap: bool = False,
) -> Prediction:
    """The average cost of a step over the period of an algorithm.

    Args:
      algorithm: an algorithm that declares `synchronization` and `bytes_per_step`.
      params: arrays or shapes.
      workers: number of workers.
      compute_seconds: time of a gradient.
      exchange_seconds: `exchange_seconds(exchange, bytes)` -> time of an exchange.
      overlap: see `predict`.

    Raises:
      Refused: the algorithm does not declare its synchronization or its bytes.
    """
    synchronization = algorithm.synchronization
    if synchronization is None:
        raise Refused(
            "the algorithm does not declare when its workers wait for each other. An asynchronous "
            "algorithm has a clock: simulate it with jd.execute. For a custom algorithm write "
            "Algorithm(..., synchronization=jd.waiting.everyone())"
        )
    if algorithm.bytes_per_step is None:
        raise Refused(
            "the algorithm does not declare how many bytes it sends; write Algorithm(..., "
            "bytes_per_step=...)"
        )
    known: dict[Any, float] = {}

    def seconds(exchange: Exchange | None, sent: int) -> float:
        if exchange is None or workers == 1:
            return 0.0
        key = exchange.listens, sent
        if key not in known:
            known[key] = exchange_seconds(exchange, sent)
        return known[key]

    steps = range(synchronization.start, synchronization.start + synchronization.period)
    sent = bytes_at_steps(algorithm, params, steps, workers=workers)
    sent = [0] * len(sent) if has_no_peer(algorithm, workers) else sent
    exchanges = [
        seconds(synchronization.exchange(t, workers), size)
        for t, size in zip(steps, sent, strict=True)
    ]
    # XLA overlaps nothing with a branch, so the gradient must be computed inside the branch that sends.
    hidden = synchronization.overlaps and (overlap or algorithm.variants is None)
    taken = [
        max(compute_seconds, exchanged) if hidden else compute_seconds + exchanged
        for exchanged in exchanges
    ]
    return Prediction(compute_seconds, *(float(np.mean(x)) for x in (exchanges, taken, sent)))


def exchange_seconds(layout: Layout, exchange: Exchange, sent: int) -> float:
    """Seconds of an exchange in which each worker sends `sent` bytes."""
    if exchange.listens is None:
        collective = all_gather_seconds if exchange.gathers else all_reduce_seconds
        workers = layout.workers_in_slice * layout.slices
        return collective(layout, exchange.whole_bytes(sent, workers))
    heard = np.bincount([j for others in exchange.listens for j in others])
    degree = max(max(map(len, exchange.listens)), int(heard.max()))
    return neighbors_seconds(layout, exchange.listens, sent / degree)


class GradientCost(NamedTuple):
    """The cost of one worker's gradient.

    Attributes:
      flops: floating-point operations of its matrix products and convolutions.
      bytes: memory for the gradient and for what is kept to compute it, on a CPU.
      operations: what each operation computes and moves, with the kernels that a chip has for attention.
    """

    flops: int
    bytes: int
    operations: tuple[Operation, ...] = ()


def gradient_cost(
    loss_fn: Callable[..., Any], params: Params, examples: Any, axes: tuple[str, ...] = ()
) -> GradientCost:
    """The cost of one worker's gradient, read from the compiled program.

    Args:
      loss_fn: `(params, batch, key) -> (loss, aux)`.
      params: arrays or shapes.
      examples: one worker's batch, arrays or shapes.
      axes: the mesh axes over which a worker is spread, which the loss may name.
    """

    def loss(params: Params, examples: Any) -> Any:
        return loss_fn(params, examples, jax.random.key(0))

    gradient = jax.value_and_grad(loss, has_aux=True)
    compiled = jax.jit(gradient).lower(params, examples).compile()
    cost = audit.inspect(compiled)
    widened = _widened_bytes(compiled.as_text() or "", (params, examples))
    operations = roofline.operations_of(gradient, params, examples, axes=axes)
    # The CPU program has no Pallas kernels, so its additional FLOPs are those that the kernels compute.
    kernels = Operation(max(0, cost.flops - sum(flops for flops, _ in operations)), 0)
    temporary = max(0, cost.temporary_bytes - widened)
    return GradientCost(cost.flops, temporary + size_bytes(params), (*operations, kernels))


def _widened_bytes(program: str, arguments: Any) -> int:
    """The bytes of the float32 copies that XLA makes, only on CPUs, of the bfloat16 arguments of a loop."""

    def shapes(dtype: str) -> Counter[tuple[int, ...]]:
        leaves = jax.tree.leaves(arguments)
        return Counter(x.shape for x in leaves if str(getattr(x, "dtype", "")) == dtype)

    def of_loop(operands: str) -> int:
        wide = Counter((*map(int, x.split(",")),) for x in re.findall(r"f32\[([\d,]+)\]", operands))
        return 4 * sum(map(math.prod, ((wide - shapes("float32")) & shapes("bfloat16")).elements()))

    return max((of_loop(line) for line in program.splitlines() if " while(" in line), default=0)


class Row(NamedTuple):
    """One row of a plan."""

    method: str
    workers: int
    prediction: Prediction


def table(rows: Sequence[Row]) -> str:
    """Formats a plan as a table.

    >>> row = Row("all_reduce", 64, Prediction(0.010, 0.001, 0.011, 4e6))
    >>> print(table([row]))
    algorithm   workers  step        exchange    bytes out  efficiency
    all_reduce       64  11.0000 ms  1.0000 ms   4,000,000         91%
    """
    head = ("algorithm", "workers", "step", "exchange", "bytes out", "efficiency")
    lines: list[tuple[str, ...]] = [head]
    for method, workers, prediction in rows:
        times = (
            f"{1e3 * t:.4f} ms" for t in (prediction.step_seconds, prediction.exchange_seconds)
        )
        lines.append(
            (
                method,
                str(workers),
                *times,
                f"{prediction.bytes:,.0f}",
                f"{prediction.efficiency:.0%}",
            )
        )
    return aligned(lines, numbers=(1, 4, 5))
