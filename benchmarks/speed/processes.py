"""A process for each worker: jaxdist compared with hand-written JAX, PyTorch DDP and Decent-DP.

`jax.lax.pmean` runs gloo's ring, which sends parts of an array in several rounds. Between CPU processes of
one host, jaxdist exchanges whole arrays in pairs, which takes one round for two processes. With the same
pairwise sums, hand-written JAX is about as fast as `trainer.step`. With more processes, jaxdist uses them
only for arrays of up to 1 MiB, and if the number of processes is a power of two.

Each worker has its own process, and all programs communicate through gloo, over loopback unless a link is
named. The JAX programs read their batches from memory-mapped files, and PyTorch holds them in memory. PyTorch
is DDP with fused Adam, or Decent-DP for gossip, where each process reports only its own loss
(`metrics="workers"`).

frameworks.py describes the workloads.
"""

from contextlib import nullcontext

import numpy as np

from benchmarks.harness import alternating, environments, slow_link
from benchmarks.speed.frameworks import AGAIN, REFERENCE, Row, Timed, fairness, known, rate, timed

ADAM = "mlp-32", "mlp-512", "mlp-4096", "convnet", "gpt"
WORKLOADS = (*ADAM, "gossip", "diloco")
ROWS = (
    Row("`trainer.step`", REFERENCE, "", "by_jaxdist", "step host ranks", WORKLOADS),
    Row("again", AGAIN, "", "by_jaxdist", "step host ranks", WORKLOADS),
    Row("`trainer.steps`", REFERENCE, "", "by_jaxdist", "steps host ranks", WORKLOADS),
    Row("hand-written JAX", "jax", "", "by_jax_ranks", "pmean", ADAM),
    Row("the same with pairwise sums", "jax", "", "by_jax_ranks", "pairwise", ADAM),
    Row("PyTorch", "ddp", "decent_dp", "by_ddp", "fused", ADAM),
    Row("PyTorch", "decent_dp", "decent_dp", "by_decent_dp", "sgd", ("gossip",)),
)
HEADINGS = dict.fromkeys(row.title for row in ROWS if row.framework != AGAIN)


def measure(
    *,
    workloads: tuple[str, ...] = ("mlp-32", "convnet", "gossip", "diloco"),
    processes: tuple[int, ...] = (2, 4),
    rounds: int = 5,
    milliseconds: float = 0.0,
    megabits: float = 0.0,
) -> str:
    """Steps per second of several processes, on the same work.

    Args:
      workloads: mlp-32, mlp-512, mlp-4096, convnet, gpt, gossip, diloco
      processes: how many; each has a worker
      rounds: how often each program is timed
      milliseconds: delay of every packet, between network namespaces; needs root
      megabits: adds rows for two processes that can each send this much in a second
    """
    known("--workloads", workloads, WORKLOADS)
    layouts = [(count, "") for count in processes]
    if megabits:
        layouts.append((2, f", {megabits:g} Mbit/s, {milliseconds:g} ms"))
    lines = [f"| steps per second | processes | {' | '.join(HEADINGS)} |"]
    lines += ["|---" * (2 + len(HEADINGS)) + "|"]
    again, measured = [], {}
    for count, link in layouts:
        slow = slow_link.between(count, milliseconds=milliseconds, megabits=megabits)
        with slow if link else nullcontext({}) as variables:
            for workload in workloads:
                rows = [row for row in ROWS if workload in row.workloads]
                times = timed(workload, rows, rounds, workers=count, variables=variables)
                lines.append(f"| {workload} | {count}{link} | {cells(workload, times)} |")
                measured[f"{workload} {count}{link}"] = times
                again.append(np.median(times.seconds["`trainer.step`"] / times.seconds["again"]))
    versions = ", ".join(environments.PACKAGES["decent_dp"])
    return "\n".join(
        [*lines, "", f"{alternating.noise(again)} {fairness(measured)}Versions: {versions}."]
    )


def cells(workload: str, times: Timed) -> str:
    """The figures of a workload, one for each of `HEADINGS`."""
    first, *others = HEADINGS
    reference = times.seconds[first]
    speed = rate(workload, reference)
    texts = [alternating.figure(speed)]
    for title in others:
        if title in times.seconds:
            texts.append(alternating.scaled(speed, reference / times.seconds[title]))
        else:
            texts.append(str(times.losses.get(title, "")))
    return " | ".join(texts)
