"""Poisson samples of a stream's examples, padded to one shape, with the keys of their noise."""

import bisect
import hashlib
import math
import secrets
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.data.record_stream import RecordStream, as_records
from jaxdist.data.stream import Stream
from jaxdist.dp_sgd.accounting import OVERFLOW
from jaxdist.dp_sgd.libraries import jax_privacy
from jaxdist.type_aliases import PyTree


class PoissonBatch(NamedTuple):
    """The batch of a private step. Outside the step, each leaf has a leading worker axis.

    The secrets travel with the batch, so that no state, checkpoint or compiled program holds them.

    Attributes:
      examples: leaves `[capacity, ...]`: the sample, and then padding.
      size: int32, the number of examples in the sample.
      expected_size: the public number by which the sum of their gradients is divided.
      noise_multiplier: this worker's noise, in clipping norms.
      keys: uint32 `[2, 2]`: the data of one key for the noise, and of one for the loss.
      computed_size: int32, the examples that a sharded worker computes; see `in_lockstep` of `PoissonStream`.
    """

    examples: PyTree
    size: Any
    expected_size: Any
    noise_multiplier: Any
    keys: Any
    computed_size: Any


def list_shards(stream: Stream) -> list[np.ndarray]:
    """The examples of each worker; a site has only some shards of its stream."""
    indices = stream.visit(0) if stream.visit else range(stream.workers)
    return [stream.shards[i] for i in indices]


def count_records(stream: Stream) -> int:
    """The number of records of this run or site."""
    return sum(map(len, list_shards(stream)))


def sampling_rate(stream: Stream) -> float:
    """One rate for all workers, so that the ledger need not know which worker has which record."""
    return min(stream.batch_size * stream.workers / count_records(stream), 1.0)


def capacity(examples: int, rate: float, delta: float) -> int:
    """The size of a padded batch; see `OVERFLOW`.

    >>> capacity(60_000, 256 / 60_000, 1e-5), capacity(20, 1.0, 1e-5)
    (394, 20)
    """
    from scipy.stats import binom

    def is_enough(size: int) -> bool:
        return bool(binom.sf(size - 1, examples, rate) <= OVERFLOW * delta)

    return bisect.bisect_left(range(examples), True, key=is_enough)


def expect_microbatches(stream: Stream, size: int, delta: float) -> float:
    """The mean number of microbatches of some size in the largest sample of a step."""
    from scipy.stats import binom

    rate = sampling_rate(stream)
    records = np.array([len(shard) for shard in list_shards(stream)])
    starts = np.arange(0, capacity(int(records.max()), rate, delta), size)
    all_end_before = binom.cdf(starts[:, None], records[None], rate).prod(1)
    return float((1 - all_end_before).sum())


def new_secret() -> bytes:
    """256 bits from the operating system."""
    return secrets.token_bytes(32)


class PoissonStream:
    """The private batches of one start of a run. A secret must never serve the same step twice.

    Args:
      stream: has the examples, and the average size of a batch.
      secret: random bytes, the same in all processes.
      shares_noise: whether only the exact mean over the workers is used. Each then adds its part of the
        noise, and all records have the same weight.
      in_lockstep: whether all workers compute as many examples as the largest sample has. Sharded workers
        must, because all devices run the same collectives. Each process then draws all samples.
    """

    def __init__(
        self,
        stream: Stream | RecordStream,
        secret: bytes,
        *,
        noise_multiplier: float,
        delta: float,
        shares_noise: bool,
        in_lockstep: bool = True,
    ) -> None:
        records = as_records(stream)
        stream = records.order
        self.workers = stream.workers
        self._read = records.read
        self._secret = secret
        self._in_lockstep = in_lockstep
        self._shards = list_shards(stream)
        self._rate = sampling_rate(stream)

        sizes = np.array([len(shard) for shard in self._shards], np.float64)
        if stream.is_iid:
            generator = self._make_generator("shards", 0, 0)
            rows = generator.permutation(np.concatenate(self._shards))
            self._shards = np.split(rows, np.cumsum(sizes[:-1], dtype=int))
        self._capacity = capacity(int(sizes.max()), self._rate, delta)

        if shares_noise:
            self._expected_sizes = self._rate * np.full_like(sizes, sizes.mean())
            self._noise_multiplier = noise_multiplier / math.sqrt(self.workers)
        else:
            self._expected_sizes = self._rate * sizes
            self._noise_multiplier = noise_multiplier

        self._samplers: dict[int, tuple[np.random.Generator, Iterator[np.ndarray]]] = {}
        self._lock = threading.Lock()

    def batch(self, step: int, *, workers: Sequence[int] | None = None) -> PoissonBatch:
        """The batch of a step, for all workers or for some."""
        if workers is None:
            workers = range(self.workers)
        workers = list(workers)

        sampled_workers = range(self.workers) if self._in_lockstep else workers
        with self._lock:
            samples = {worker: self._draw_sample(step, worker) for worker in sampled_workers}

        sizes = np.array([len(samples[worker]) for worker in workers], np.int32)
        largest = max(map(len, samples.values()))
        examples = [self._read_sample(step, worker, samples[worker]) for worker in workers]
        return PoissonBatch(
            jax.tree.map(self._stack_with_padding, *examples),
            size=sizes,
            computed_size=np.full_like(sizes, largest) if self._in_lockstep else sizes,
            expected_size=self._expected_sizes[workers].astype(np.float32),
            noise_multiplier=np.full(len(workers), self._noise_multiplier, np.float32),
            keys=np.stack([self._derive_keys(step, worker) for worker in workers]),
        )

    def _derive_keys(self, step: int, worker: int) -> np.ndarray:
        return self._derive_bits("keys", step, worker).view(np.uint32).reshape(2, 2)

    def _read_sample(self, step: int, worker: int, sample: np.ndarray) -> PyTree:
        # An empty sample takes its shapes from the first record, which counts as padding.
        indices = self._shards[worker][sample if len(sample) else [0]]
        return self._read(indices, self._make_generator("read", step, worker))

    def _stack_with_padding(self, *samples: np.ndarray) -> np.ndarray:
        stacked = np.zeros((len(samples), self._capacity, *samples[0].shape[1:]), samples[0].dtype)
        for row, sample in zip(stacked, samples, strict=True):
            row[: len(sample)] = sample
        return stacked

    def _make_generator(self, purpose: str, step: int, worker: int) -> np.random.Generator:
        return np.random.Generator(np.random.Philox(key=self._derive_bits(purpose, step, worker)))

    def _draw_sample(self, step: int, worker: int) -> np.ndarray:
        # The library's iterator begins by shuffling all examples, so it is kept, and reseeded at each step.
        if worker not in self._samplers:
            generator = self._make_generator("order", 0, worker)
            strategy = jax_privacy().batch_selection.CyclicPoissonSampling(
                self._rate, iterations=sys.maxsize, truncated_batch_size=self._capacity
            )
            samples = strategy.batch_iterator(len(self._shards[worker]), generator)
            next(samples)
            self._samplers[worker] = generator, samples

        generator, samples = self._samplers[worker]
        reseeded = np.random.Philox(key=self._derive_bits("sample", step, worker))
        generator.bit_generator.state = reseeded.state
        return next(samples)

    def _derive_bits(self, purpose: str, step: int, worker: int) -> np.ndarray:
        """128 bits from which neither the secret nor any other bits follow."""
        name = f"{purpose} {step} {worker}".encode()
        digest = hashlib.blake2b(name, key=self._secret, digest_size=16).digest()
        return np.frombuffer(digest, np.uint64)
