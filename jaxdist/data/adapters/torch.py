"""Streams from PyTorch's DataLoader, by index if its order depends only on a seed and the epoch."""

import copy
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from jaxdist.data.adapters import loader_checks, loader_processes
from jaxdist.data.adapters.parallel_loading import ParallelReader, SerialReader
from jaxdist.data.adapters.reading import Reader, epochs
from jaxdist.data.adapters.source_stream import Indexed, Read, SourceStream, list_sources
from jaxdist.data.parallel.global_generators import iterate_undisturbed
from jaxdist.data.randomness import generator
from jaxdist.errors import Refused

NAME = "jd.data.from_torch"
AUGMENTATION = 2**32 - 1  # no epoch has this number, so augmentations are independent of the order
SEEDED = "let the sampler draw from its attribute generator=torch.Generator().manual_seed(0)"
# Without `torch.manual_seed`, PyTorch draws a seed of 64 bits, which is practically never below this.
MANUAL_SEED_LIMIT = 2**32


def from_torch(loader: Any, *, workers: int | None = None, batch_axes: Any = 0) -> SourceStream:
    """An infinite stream of the examples of a PyTorch DataLoader.

    With a map-style data set, the stream does not iterate over the loader. It uses the loader's `dataset`,
    sampler, `batch_size`, `drop_last` and `collate_fn`, and loads the examples of a step by index, so
    resuming at any step is free. The order of an epoch depends on the generator's seed and the epoch (and on
    `set_epoch`, if the sampler has it), so it differs from that of `for batch in loader`. Without
    `drop_last`, batches continue across epochs.

    The loader's `num_workers` processes load the coming steps, with its `prefetch_factor`, `worker_init_fn`,
    `timeout` and `multiprocessing_context`. They end with the run, with `stream.close()`, or when this
    process dies.

    A random sampler of PyTorch without a generator, as with `shuffle=True` alone, takes the seed of the
    loader's generator, or else that of `torch.manual_seed` (if it is below 2**32), or else 0. But if
    `torch.manual_seed` is set and all batches are whole, a single loader keeps PyTorch's order. It then
    resumes by reading all earlier batches again.

    A loader whose own sampler shuffles without a seed, or whose data set is an IterableDataset, cannot be
    positioned, and is iterated over epoch by epoch. To resume, the first continues with fresh batches and a
    warning, and the second is read up to the step. Its processes live as long as the stream.

    For a loader that is read by index, the global generators of PyTorch, NumPy and `random` are seeded for
    each example (for each batch, if the data set has `__getitems__`), so a resumed run repeats random
    augmentations, with any `num_workers`.

    One loader gives global batches. For a trainer with `workers=N`, give the same argument here, and worker i
    gets the i-th slice of each batch. Or pass a list with one loader per worker, each with a `Subset` or a
    `DistributedSampler(rank=i)`.

    Args:
      loader: a `torch.utils.data.DataLoader`, any object with the same attributes, or a list of these.
      workers: how many workers share one loader, for batches `[workers, examples, ...]`.
      batch_axes: the axis of the examples in each array, such as 1 for time-major ones. Give the same value
        to `jd.Execution`.

    Returns:
      A stream. Tensors are converted to NumPy arrays, bfloat16 to JAX's bfloat16.

    Raises:
      Refused: the loader does not form batches. Later, `batch(step)` rejects
        leaves that are not tensors, and dtypes that change.

    Example:
      An object with the attributes of a loader, to run without PyTorch:

      >>> from types import SimpleNamespace
      >>> import numpy as np
      >>> loader = SimpleNamespace(
      ...     dataset=np.arange(6), sampler=range(6), batch_size=4, drop_last=False, collate_fn=np.stack
      ... )
      >>> from_torch(loader).batch(1).tolist()
      [4, 5, 0, 1]
    """
    loaders, parts, is_global = list_sources(loader, workers, name=NAME)
    is_only = len(loaders) == 1
    reads = [
        _read(each, source, workers=parts, is_only=is_only) for source, each in enumerate(loaders)
    ]
    loader_checks.check_ranks(loaders)
    return SourceStream(
        reads, parts=parts, is_global=is_global, name=NAME, loaders=loaders, batch_axes=batch_axes
    )


def _read(loader: Any, source: int, *, workers: int, is_only: bool) -> Read:
    """The function step -> batch for the loader with the number `source`, which `workers` share."""
    missing = [x for x in ("dataset", "sampler", "collate_fn") if not hasattr(loader, x)]
    batch_size = getattr(loader, "batch_size", None)
    batches = getattr(loader, "batch_sampler", None)
    if missing or (batch_size is None and batches is None):
        raise Refused(
            f"{NAME}: the source is a {type(loader).__name__} "
            f"{'without ' + ', '.join(missing) if missing else 'with batch_size=None'}: expected a "
            "DataLoader that forms batches; write DataLoader(dataset, batch_size=256), or "
            "jd.data.from_iterable(loader) if the elements of the data set are batches"
        )
    sampler = loader.sampler if batch_size is not None else batches
    draws = getattr(sampler, "sampler", sampler)  # a batch sampler wraps the sampler that draws
    needs_seed = _lacks_generator(loader, draws)
    if needs_seed and is_only and _is_repeatable_in_order(loader):
        return _read_with_global_generator(loader)
    if needs_seed:
        # Loaders of different workers may have the same data set, and must not draw alike.
        order_seed = int(generator(_find_seed(loader, draws), source).integers(2**63))
        sampler = _copy_with_seed(sampler, order_seed)
        draws = getattr(sampler, "sampler", sampler)
    if refusal := _refusal(loader, draws):
        return _read_in_order(
            loader,
            refusal,
            workers=workers,
            is_only=is_only,
            is_unordered=hasattr(draws, "generator"),
        )
    order = Order(sampler, draws)
    if order.draw(0) != list(order.epoch(0)):
        unsteady = f"its {type(draws).__name__} draws another order each time; {SEEDED}"
        return _read_in_order(loader, unsteady, workers=workers, is_only=is_only)
    if not (size := len(order.epoch(0))):
        raise Refused(
            f"{NAME}: the sampler draws no example from a {type(loader.dataset).__name__}: expected at "
            "least one; write DataLoader(dataset, ...) with a data set that is not empty"
        )
    seed = (_find_seed(loader, draws), AUGMENTATION, source)
    if batch_size is None:
        return _indexed(loader, lambda step: _listed(order, step, size), seed=seed)
    if not getattr(loader, "drop_last", False):
        return _indexed(loader, lambda step: _straddling(order, step, batch_size, size), seed=seed)
    if not (batches := size // batch_size):
        raise Refused(
            f"{NAME}: batch_size={batch_size} with {size} examples and drop_last=True gives no batch; "
            f"write batch_size={size} or less, or drop_last=False"
        )
    return _indexed(loader, lambda step: _within(order, step, batch_size, batches), seed=seed)


def _lacks_generator(loader: Any, draws: Any) -> bool:
    """Whether one of PyTorch's random samplers would draw from the global generator."""
    if not loader_processes.is_data_loader(loader):
        return False
    module = sys.modules["torch.utils.data"]
    samplers = (module.RandomSampler, module.SubsetRandomSampler, module.WeightedRandomSampler)
    return type(draws) in samplers and draws.generator is None


def _is_repeatable_in_order(loader: Any) -> bool:
    """Whether `torch.manual_seed` fixes an order of whole batches, on which a program's results may rely."""
    if sys.modules["torch"].initial_seed() >= MANUAL_SEED_LIMIT:
        return False
    return not loader.batch_size or loader.drop_last or len(loader.sampler) % loader.batch_size == 0


def _copy_with_seed(sampler: Any, seed: int) -> Any:
    """Copies a random sampler, or a batch sampler around one, and gives the copy a generator."""
    duplicate = copy.copy(sampler)
    if hasattr(sampler, "sampler"):
        duplicate.sampler = _copy_with_seed(sampler.sampler, seed)
    else:
        duplicate.generator = sys.modules["torch"].Generator().manual_seed(seed)
    return duplicate


def _read_in_order(
    loader: Any, refusal: str, *, workers: int, is_only: bool, is_unordered: bool = True
) -> Reader:
    """Iterates over a loader that cannot be positioned, epoch by epoch."""
    loader_checks.warn_of_short_batch(loader, workers=workers, is_only=is_only)
    if loader_processes.has_processes(loader):
        loader = loader_processes.copy_loader(loader)

    def open_epoch(epoch: int) -> Iterator[Any]:
        batches = iterate_undisturbed(partial(loader_processes.iterate, loader))
        return batches if epoch else loader_checks.check_sharding(batches, loader, name=NAME)

    open_epochs = partial(epochs, open_epoch, name=NAME)
    return Reader(open_epochs, name=NAME, refusal=refusal, is_unordered=is_unordered)


def _read_with_global_generator(loader: Any) -> Reader:
    """Iterates over a loader that draws from PyTorch's global generator, which it rewinds to start again."""
    torch = sys.modules["torch"]
    first_states = []

    def open_epochs() -> Iterator[Any]:
        if first_states:
            torch.set_rng_state(first_states[0])
        else:
            first_states.append(torch.get_rng_state())
        # Persistent processes draw a seed only when they start, so each pass needs new ones.
        duplicate = loader_processes.copy_loader(loader)
        open_batches = partial(loader_processes.iterate, duplicate)
        return epochs(lambda epoch: iterate_undisturbed(open_batches), name=NAME)

    cause = (
        "this DataLoader draws from PyTorch's global generator, so it repeats its batches only after the "
        "same call of torch.manual_seed, and with the same num_workers"
    )
    return Reader(open_epochs, name=NAME, why_batches_may_differ=cause)


def _find_seed(loader: Any, draws: Any) -> int:
    """Finds the seed of the loader's generator, of its sampler or of `torch.manual_seed`; else 0."""
    for owner in (loader, draws):
        if getattr(owner, "generator", None) is not None:
            return int(owner.generator.initial_seed()) % 2**64
    seed = getattr(draws, "seed", None)
    if isinstance(seed, int):
        return seed % 2**64
    if not loader_processes.is_data_loader(loader):
        return 0
    global_seed = sys.modules["torch"].initial_seed()
    return global_seed if global_seed < MANUAL_SEED_LIMIT else 0


def _refusal(loader: Any, draws: Any) -> str | None:
    """Why a loader cannot be positioned, judged by its attributes; None if it can."""
    if hasattr(draws, "generator"):
        unseeded = f"its {type(draws).__name__} has no generator with a seed; {SEEDED}"
        return unseeded if draws.generator is None else None
    # The sampler of an IterableDataset yields None for every index, without end.
    if next(iter(loader.sampler), 0) is None:
        return (
            "its data set is an IterableDataset, which has no indices; write a map-style data set, or "
            "jd.data.from_iterable(lambda epoch: loader_of(epoch)) if each epoch's order is fixed"
        )
    return None


@dataclass(eq=False)
class Order:
    """The indices that a sampler draws in each epoch, determined by its seed and the epoch.

    Args:
      sampler: yields indices, or lists of indices.
      draws: the inner sampler, which has the generator.
    """

    sampler: Any
    draws: Any
    _seed: int | None = field(default=None, init=False, repr=False)
    # The latest two epochs, because a batch may span both.
    _recent: dict[int, Sequence[Any]] = field(default_factory=dict, init=False, repr=False)
    _lock: threading.Lock = field(default_factory=threading.Lock, init=False, repr=False)

    def __post_init__(self) -> None:
        if random := getattr(self.draws, "generator", None):
            self._seed = int(random.initial_seed()) % 2**64

    def epoch(self, epoch: int) -> Sequence[Any]:
        """The draws of an epoch."""
        with self._lock:
            if epoch not in self._recent:
                for old in list(self._recent)[:-1]:
                    del self._recent[old]
                self._recent[epoch] = self.draw(epoch)
            return self._recent[epoch]

    def draw(self, epoch: int) -> list[Any]:
        """Draws an epoch; the generator is left as it was."""
        for sampler in (self.sampler, self.draws):
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)
        if self._seed is None:
            return list(self.sampler)
        random = self.draws.generator
        before = random.get_state()
        random.manual_seed(int(generator(self._seed, epoch).integers(2**63)))
        drawn = list(self.sampler)
        random.set_state(before)
        return drawn


def _within(order: Order, step: int, batch_size: int, batches: int) -> list[Any]:
    """The indices of a step with `drop_last`: each epoch has `batches` whole batches."""
    epoch, place = divmod(step, batches)
    return list(order.epoch(epoch)[place * batch_size : (place + 1) * batch_size])


def _straddling(order: Order, step: int, batch_size: int, size: int) -> list[Any]:
    """The indices of a step without `drop_last`: batches continue across epochs of `size` examples."""
    epoch, begin = divmod(step * batch_size, size)
    taken: list[Any] = []
    while len(taken) < batch_size:
        taken += order.epoch(epoch)[begin : begin + batch_size - len(taken)]
        epoch, begin = epoch + 1, 0
    return taken


def _listed(order: Order, step: int, size: int) -> list[Any]:
    """The indices of a step from a batch sampler, which yields lists."""
    epoch, place = divmod(step, size)
    lists = order.epoch(epoch)
    if len(lists) != size:
        raise Refused(
            f"{NAME}: the batch sampler has {size} batches in epoch 0 and {len(lists)} in epoch {epoch}: "
            "expected the same number in each; write batch_size=... and a sampler"
        )
    return list(lists[place])


def _indexed(loader: Any, indices: Callable[[int], list[Any]], *, seed: Sequence[int]) -> Read:
    """Reads the examples with the indices of a step, or of some workers only if `collate_fn` stacks rows.

    Any other function may look at the whole batch, for example to pad it to its longest sentence.
    """
    load = partial(_collated, loader)
    reader = None
    if loader_processes.has_processes(loader):
        reader = ParallelReader(loader, indices, seed=seed)
    elif loader_processes.is_data_loader(loader):
        reader = SerialReader(loader, indices, seed=seed, load=load)

    indexed = Indexed(indices, load, reader)
    torch: Any = sys.modules.get("torch.utils.data")
    if loader.collate_fn in (np.stack, getattr(torch, "default_collate", np.stack)):
        return indexed
    return reader or indexed.__call__


def _collated(loader: Any, indices: Sequence[Any]) -> Any:
    """The examples with these indices, collated as the loader does it."""
    dataset = loader.dataset
    fetch = getattr(dataset, "__getitems__", None)
    return loader.collate_fn(fetch([*indices]) if fetch else [dataset[i] for i in indices])
