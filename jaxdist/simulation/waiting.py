"""Describes which workers wait for each other in a synchronous algorithm, to simulate its time."""

import math
from collections.abc import Callable
from typing import NamedTuple

from jaxdist.simulation import network
from jaxdist.simulation.network import Network
from jaxdist.topology import Topology

__all__ = ["Exchange", "Synchronization", "either", "everyone", "groups", "neighbors", "server"]

Neighbors = tuple[tuple[int, ...], ...]


class Exchange(NamedTuple):
    """The communication at the end of a step.

    Attributes:
      listens: for each worker, the workers whose messages it waits for. None means every worker waits for
        all.
      seconds: `seconds(network, bytes)` -> the duration for each worker, given the bytes that the algorithm
        declares to send at this step.
      gathers: whether every worker receives the messages of all others, and not their sum.
      sharded: whether the bytes are those of a whole message and of one shard; see `everyone`.
    """

    listens: Neighbors | None
    seconds: Callable[[Network, float], list[float]]
    gathers: bool = False
    sharded: bool = False

    def whole_bytes(self, size_bytes: float, workers: int) -> float:
        """The size of the message, without the shard that a `sharded` exchange sends in addition."""
        return size_bytes * workers / (workers + 1) if self.sharded else size_bytes


class Synchronization(NamedTuple):
    """When the workers of an algorithm synchronize.

    Attributes:
      exchange: `exchange(step, workers)` -> the communication at the end of a step. None means no worker
        waits.
      period: number of steps after which the pattern repeats, counted from `start`.
      start: all steps before this one are like step 0.
      overlaps: whether the message does not depend on the gradient of the same step, so that it is sent while
        the gradient is computed.
    """

    exchange: Callable[[int, int], Exchange | None]
    period: int = 1
    start: int = 0
    overlaps: bool = False


def everyone(
    *, period: int = 1, start: int = 0, ahead: int = 0, gathers: bool = False, sharded: bool = False
) -> Synchronization:
    """All workers wait for the slowest, then for an all-reduce or an all-gather.

    Args:
      period: number of steps between all-reduces; the first is at the end of step period - 1.
      start: before this step there is an all-reduce at every step.
      ahead: number of steps by which each periodic all-reduce comes earlier.
      gathers: whether every worker receives the messages of all others, as payloads of `jd.compress.top_k`.
      sharded: whether the bytes are those of a whole message, which is scattered, and of one shard, which is
        gathered. Together they take as long as an all-reduce of the whole message.
    """
    collective = network.ring_all_gather if gathers else network.all_reduce

    def exchange(step: int, workers: int) -> Exchange | None:
        def seconds(link: Network, size_bytes: float) -> list[float]:
            whole = made.whole_bytes(size_bytes, workers)
            return [collective(link, whole, workers)] * workers

        meets = step < start or (step + 1 + ahead) % period == 0
        made = Exchange(None, seconds, gathers, sharded)
        return made if meets else None

    return Synchronization(exchange, period, start)


def groups(count: int, *, period: int) -> Synchronization:
    """Workers wait for the slowest of their group, then for its all-reduce.

    Args:
      count: the number of equal groups of workers with neighboring indices.
      period: number of steps between all-reduces; the first is at the end of step period - 1.
    """

    def exchange(step: int, workers: int) -> Exchange | None:
        size = workers // count

        def seconds(link: Network, size_bytes: float) -> list[float]:
            return [network.all_reduce(link, size_bytes, size)] * workers

        if (step + 1) % period:
            return None
        firsts = (i - i % size for i in range(workers))
        return Exchange(tuple(tuple(range(first, first + size)) for first in firsts), seconds)

    return Synchronization(exchange, period)


def either(first: Synchronization, second: Synchronization) -> Synchronization:
    """The exchange of the first at the steps at which it has one, otherwise that of the second."""
    return Synchronization(
        lambda step, workers: first.exchange(step, workers) or second.exchange(step, workers),
        math.lcm(first.period, second.period),
        max(first.start, second.start),
    )


def server(*, period: int = 1) -> Synchronization:
    """All workers send to a server every `period` steps and wait for its answer.

    Args:
      period: number of steps between exchanges; the first is at the end of step period - 1.
    """

    def exchange(step: int, workers: int) -> Exchange | None:
        def seconds(link: Network, size_bytes: float) -> list[float]:
            return [network.server_fan_in(link, size_bytes, workers)] * workers

        return Exchange(None, seconds) if (step + 1) % period == 0 else None

    return Synchronization(exchange, period)


def neighbors(topology: Topology, *, ahead: int = 0, overlaps: bool = False) -> Synchronization:
    """Every worker waits at every step for its neighbors.

    The declared bytes of a step cover all permutations of its round. A worker sends nothing in a permutation
    in which it has no neighbor.

    Args:
      topology: the communication graph.
      ahead: step t uses round t + ahead.
      overlaps: whether the message is sent while the gradient of the same step is computed.
    """

    def exchange(step: int, workers: int) -> Exchange | None:
        listens = topology.neighbors(step + ahead)
        if not any(listens):
            return None
        heard_by = [0] * workers
        for others in listens:
            for other in others:
                heard_by[other] += 1
        degrees = [max(len(a), b) for a, b in zip(listens, heard_by, strict=True)]
        permutations = max(1, len(topology.permutations(step + ahead).sources) - 1)

        def seconds(link: Network, size_bytes: float) -> list[float]:
            each = size_bytes / permutations
            return [network.neighbor_exchange(link, each, degree) for degree in degrees]

        return Exchange(listens, seconds)

    return Synchronization(exchange, topology.period, overlaps=overlaps)
