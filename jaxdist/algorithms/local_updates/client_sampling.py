"""Which client each worker runs in each round, drawn identically on the host and inside a compiled step.

McMahan et al., Communication-Efficient Learning of Deep Networks from Decentralized Data, AISTATS
2017. arXiv:1602.05629
"""

from dataclasses import dataclass
from functools import lru_cache
from types import ModuleType
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import Refused
from jaxdist.utils.arguments import check_seed, is_count

# The purpose of a draw is hashed too, so that the two draws of a worker in one round are independent.
CLIENT = 1
WORKER = 2


@dataclass(frozen=True)
class Cohort:
    """The clients that take part in each round, as a pure function of the seed and the round.

    The clients are assigned to the workers in equal blocks: worker w owns the clients w n to (w + 1) n - 1,
    with n = clients / workers, and stores their state. In each round every worker draws one of its clients
    uniformly, independently of other rounds; `clients_per_round` of the workers are drawn without
    replacement.

    The draws come from a 32-bit integer hash of (seed, round, worker), which is the same in NumPy, in JAX and
    on every device. The data stream (on the host) and the algorithm (in the compiled step) therefore draw the
    same clients from the same seed, without communication.

    Attributes:
      clients: the number of clients.
      workers: the number of workers; divides `clients`.
      seed: at least 0, below 2**64.
      clients_per_round: the number of workers that take part in a round.
    """

    clients: int
    workers: int
    seed: int
    clients_per_round: int

    def __call__(self, round: Any) -> Any:
        """The client that each worker draws: int32 [workers].

        Args:
          round: an integer from 0, or a traced one (then the result is traced too).
        """
        if isinstance(round, int):
            return _draw_on_host(self, round).copy()
        xp = _array_module(round)
        clients_per_worker = self.clients // self.workers
        first_clients = clients_per_worker * np.arange(self.workers, dtype=np.int32)
        slots = self._hash(CLIENT, round) % np.uint32(clients_per_worker)
        return first_clients + slots.astype(xp.int32)

    def delivers(self, round: Any, *, alive: Any = None) -> Any:
        """Whether each worker takes part: bool [workers], `clients_per_round` of them true.

        Args:
          round: as above.
          alive: bool [workers], the workers to draw from; if they are fewer than `clients_per_round`, all of
            them take part. None: all workers.
        """
        xp = _array_module(round)
        order = xp.argsort(self._hash(WORKER, round), stable=True)
        if alive is None:
            return xp.argsort(order, stable=True) < self.clients_per_round

        alive_first = order[xp.argsort(~alive[order], stable=True)]
        ranks = xp.argsort(alive_first, stable=True)
        return (ranks < self.clients_per_round) & alive

    def _hash(self, purpose: int, round: Any) -> Any:
        """32 bits for each worker. The mixer is the finalizer of MurmurHash3."""
        xp = _array_module(round)
        h = xp.arange(self.workers, dtype=xp.uint32)
        seeds = np.uint32(self.seed % 2**32), np.uint32(self.seed >> 32)
        for number in (*seeds, np.uint32(purpose), xp.asarray(round).astype(xp.uint32)):
            h = h * np.uint32(0x9E3779B1) + number + np.uint32(0x7F4A7C15)
            h = (h ^ (h >> np.uint32(16))) * np.uint32(0x85EBCA6B)
            h = (h ^ (h >> np.uint32(13))) * np.uint32(0xC2B2AE35)
            h = h ^ (h >> np.uint32(16))
        return h


@lru_cache(maxsize=8)
def _draw_on_host(cohort: Cohort, round: int) -> np.ndarray:
    """A stream asks for the clients of a round at each of its steps."""
    return cohort(np.asarray(round))


def _array_module(round: object) -> ModuleType:
    return jnp if isinstance(round, jax.Array) else np


def cohort(
    clients: int, workers: int, seed: int = 0, *, clients_per_round: int | None = None
) -> Cohort:
    """The clients that take part in each round of federated learning, for the data stream.

    `jd.federated` draws the same clients inside the compiled step if it gets the same arguments.

    Args:
      clients: the number of clients, a multiple of `workers`.
      workers: the number of workers.
      seed: the `seed` of `jd.federated`.
      clients_per_round: the number of workers that take part in a round. None means all.

    Returns:
      A `Cohort`: called with a round, it returns the client of each worker, int32 [workers].

    Raises:
      Refused: `clients` is not a multiple of `workers`, `clients_per_round` is not from 1 to `workers`, or
        the seed is negative.

    Example:
      >>> drawn = cohort(1000, 4, 0)
      >>> print(drawn(0), drawn(1))
      [ 61 474 500 962] [ 99 464 629 942]
      >>> int(cohort(8, 8, 0, clients_per_round=3).delivers(5).sum())
      3
    """
    for name, value in (("clients", clients), ("workers", workers)):
        if not is_count(value):
            raise Refused(f"{name}={value!r}: expected a positive integer; write {name}=8")
    clients = int(clients)
    workers = int(workers)
    if clients % workers:
        raise Refused(
            f"clients={clients} cannot be divided evenly among {workers} workers; write "
            f"clients={max(clients // workers, 1) * workers}"
        )
    seed = check_seed(seed, bits=64)

    if clients_per_round is None:
        clients_per_round = workers
    if not is_count(clients_per_round) or clients_per_round > workers:
        raise Refused(
            f"clients_per_round={clients_per_round!r} of {workers} workers: a worker runs one client in a "
            f"round; write clients_per_round={workers} or fewer, or give jd.execute more workers"
        )
    return Cohort(clients, workers, seed, int(clients_per_round))
