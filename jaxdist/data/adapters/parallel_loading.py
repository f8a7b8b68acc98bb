"""Loads the batches of a PyTorch DataLoader by step, with a seed for the augmentation of each example."""

import itertools
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.adapters import loader_processes
from jaxdist.data.adapters.source_stream import Share
from jaxdist.data.parallel.global_generators import (
    keep_global_generators,
    read_generator_states,
    seed_global_generators,
)
from jaxdist.data.randomness import generator

Indices = Callable[[int], Sequence[Any]]
CLOSE_SECONDS = 1.0


class Request(NamedTuple):
    """The examples that a process loads as one batch, and the seeds of their random augmentations."""

    indices: list[Any]
    seeds: list[list[int]]


class RequestSampler:
    """Yields the request of each step from `first_step` on, for the rows of `share` or for all."""

    def __init__(self, indices: Indices, seed: Sequence[int]) -> None:
        self._indices = indices
        self._seed = seed
        self.first_step = 0
        self.share: Share | None = None

    def draw_process_seed(self) -> int:
        """Draws the seed from which PyTorch derives `get_worker_info().seed`."""
        return int(generator(*self._seed, self.first_step, 1).integers(2**63))

    def make_request(self, step: int, share: Share | None) -> Request:
        """The request of a step, for the rows of a share or for all."""
        indices = self._indices(step)
        rows = np.arange(len(indices))
        # The stream rejects a batch that cannot be divided when it reaches that step.
        if share is not None and len(indices) % share.parts == 0:
            rows = share.select_rows(len(indices)).ravel()
        seeds = generator(*self._seed, step).integers(2**32, size=(len(indices), 3))
        return Request([indices[row] for row in rows.tolist()], seeds[rows].tolist())

    def __iter__(self) -> Iterator[Request]:
        return (self.make_request(step, self.share) for step in itertools.count(self.first_step))


class RequestDataset:
    """Maps a request to its batch."""

    def __init__(self, dataset: Any, collate_fn: Callable[[Any], Any]) -> None:
        self.dataset = dataset
        self._collate_fn = collate_fn

    def __getitem__(self, request: Request) -> Any:
        dataset = self.dataset
        indices = request.indices
        # A Subset reads whole batches, which would leave no place to seed each example.
        while type(dataset) is sys.modules["torch.utils.data"].Subset:
            indices = [dataset.indices[index] for index in indices]
            dataset = dataset.dataset

        if getattr(dataset, "__getitems__", None):
            seed_global_generators(*request.seeds[0])
            return self._collate_fn(dataset.__getitems__(indices))

        examples = []
        for index, seeds in zip(indices, request.seeds, strict=True):
            seed_global_generators(*seeds)
            examples.append(dataset[index])
        return self._collate_fn(examples)


class SerialReader:
    """As `ParallelReader`, for a loader without processes.

    Seeding takes longer than loading a row of a tensor, so it begins with the first batch that draws from the
    global generators. That batch is loaded again, and the earlier ones depend on no seed.
    """

    def __init__(
        self, loader: Any, indices: Indices, *, seed: Sequence[int], load: Callable[[Any], Any]
    ) -> None:
        self._sampler = RequestSampler(indices, seed)
        self._dataset = RequestDataset(loader.dataset, loader.collate_fn)
        self._load = load
        self._has_drawn = False

    def __call__(self, step: int, share: Share | None = None) -> Any:
        """Returns the batch of a step, or a share of its rows."""
        request = self._sampler.make_request(step, share)
        with keep_global_generators():
            if not self._has_drawn:
                states = read_generator_states()
                batch = self._load(request.indices)
                if read_generator_states() == states:
                    return batch
                self._has_drawn = True
            return self._dataset[request]

    def close(self) -> None:
        """There are no processes to end."""


class ParallelReader:
    """A function step -> batch, whose processes load the following steps in the meantime.

    Args:
      loader: the user's DataLoader, for its data set and the settings of its processes.
      indices: `indices(step)` -> the indices of the examples of that step.
      seed: integers that, with the step and the row, seed the augmentation of an example.
    """

    def __init__(self, loader: Any, indices: Indices, *, seed: Sequence[int]) -> None:
        self._user_loader = loader
        self._sampler = RequestSampler(indices, seed)
        # The main thread requests the first batch, the prefetching thread all others.
        self._lock = threading.RLock()
        self._loader: Any = None
        self._batches: Iterator[Any] = iter(())
        self._latest_step = 0
        self._latest_batch: Any = None

    def __call__(self, step: int, share: Share | None = None) -> Any:
        """Returns the batch of a step, or a share of its rows."""
        with self._lock:
            is_running = self._loader is not None and share == self._sampler.share
            if is_running and step == self._latest_step:
                return self._latest_batch
            try:
                if not is_running or step != self._latest_step + 1:
                    self._start_at(step, share)
                self._latest_batch = next(self._batches)
                self._latest_step = step
            except BaseException:
                self.close()  # the position of the iterator is unknown now
                raise
            return self._latest_batch

    def close(self) -> None:
        """Ends the processes, unless another thread still waits for them; the next batch starts new ones."""
        if not self._lock.acquire(timeout=CLOSE_SECONDS):
            return
        try:
            # PyTorch does this when the iterator is collected, but a traceback may still refer to it.
            shut_down = getattr(self._batches, "_shutdown_workers", None)
            self._loader = None
            self._batches = iter(())
            self._latest_batch = None
            if shut_down is not None:
                shut_down()
        finally:
            self._lock.release()

    def _start_at(self, step: int, share: Share | None) -> None:
        self._sampler.first_step = step
        self._sampler.share = share
        if self._loader is None:
            self._loader = _make_request_loader(self._user_loader, self._sampler)
        self._batches = loader_processes.iterate(self._loader)


def _make_request_loader(loader: Any, sampler: RequestSampler) -> Any:
    torch = sys.modules["torch"]
    request_loader = torch.utils.data.DataLoader(
        RequestDataset(loader.dataset, loader.collate_fn),
        batch_size=None,
        sampler=sampler,
        collate_fn=_keep_batch,
        num_workers=loader.num_workers,
        prefetch_factor=loader.prefetch_factor,
        timeout=loader.timeout,
        multiprocessing_context=loader.multiprocessing_context,
        worker_init_fn=partial(_expose_dataset, loader.worker_init_fn),
        persistent_workers=True,
        generator=torch.Generator().manual_seed(sampler.draw_process_seed()),
    )
    return loader_processes.copy_loader(request_loader)


def _keep_batch(batch: Any) -> Any:
    return batch


def _expose_dataset(worker_init_fn: Callable[[int], None] | None, number: int) -> None:
    """Lets `get_worker_info().dataset` be the user's, in which a `worker_init_fn` often opens files."""
    info = sys.modules["torch.utils.data"].get_worker_info()
    object.__setattr__(info, "dataset", info.dataset.dataset)
    if worker_init_fn is not None:
        worker_init_fn(number)
