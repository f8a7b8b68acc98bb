"""Reads the batches of an evaluation from a data loader, in the same order at every pass."""

import copy
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import jax

from jaxdist.data.adapters import loader_processes
from jaxdist.data.adapters.source_stream import arrays
from jaxdist.data.parallel import global_generators
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree

NAME = "the loader of an evaluation"


def is_loader(examples: Any) -> bool:
    """Whether examples are an iterable of batches, and not arrays or a pytree of arrays."""
    if callable(examples) or hasattr(examples, "shape") or isinstance(examples, str | Mapping):
        return False
    return isinstance(examples, Iterable) and jax.tree_util.all_leaves([examples])


def make_batches(loader: Any) -> Callable[[], Iterator[PyTree]]:
    """Makes `Evaluation.batches` from a loader; its tensors become NumPy arrays."""
    if isinstance(loader, Iterator):
        raise Refused(
            f"{NAME} is a {type(loader).__name__}, which can be read only once: pass the loader itself, or a "
            "function that returns the batches"
        )
    if hasattr(loader, "batch") and hasattr(loader, "workers"):
        raise Refused(f"{NAME} is a stream, which never ends: pass its examples")
    if loader_processes.is_data_loader(loader):
        _check_whole_data_set(loader)
        loader = _copy_with_short_batch(_copy_without_shuffling(loader))
        if not loader.num_workers:
            # The check for an overlap finds the loader among the arguments of this partial.
            return partial(_read_seeded, loader)
    return partial(_read_batches, loader)


def _read_seeded(loader: Any) -> Iterator[PyTree]:
    """Reads a loader without processes so that it draws the same numbers in every pass."""
    batches = _read_batches(loader)
    for number in itertools.count():
        with global_generators.keep_global_generators():
            global_generators.seed_example([number])
            batch = next(batches, None)
        if batch is None:
            return
        yield batch


def _read_batches(loader: Any) -> Iterator[PyTree]:
    if loader_processes.is_data_loader(loader):
        # This seeds the worker processes alike at every pass, and leaves the user's generators alone.
        loader.generator = sys.modules["torch"].Generator().manual_seed(0)
    for number, batch in enumerate(loader_processes.iterate(loader)):
        yield arrays(batch, step=number, name=NAME)


def _copy_without_shuffling(loader: Any) -> Any:
    """The order changes no metric, but all processes and every start of a run need the same batches."""
    torch_data = sys.modules["torch.utils.data"]
    sampler = loader.sampler
    if type(sampler) is torch_data.SubsetRandomSampler:
        indices = sampler.indices
    elif type(sampler) is torch_data.RandomSampler and _is_permutation(sampler):
        indices = range(len(sampler))
    else:
        return loader_processes.copy_loader(loader)

    batch_sampler = None
    if loader.batch_size is not None:
        batch_sampler = torch_data.BatchSampler(indices, loader.batch_size, loader.drop_last)
    return loader_processes.copy_loader(loader, sampler=indices, batch_sampler=batch_sampler)


def _is_permutation(sampler: Any) -> bool:
    return not sampler.replacement and len(sampler) == len(sampler.data_source)


def _copy_with_short_batch(loader: Any) -> Any:
    """An evaluation counts every example, also if its loader has the `drop_last=True` of training."""
    batch_sampler = loader.batch_sampler
    if type(batch_sampler) is sys.modules["torch.utils.data"].BatchSampler:
        batch_sampler = copy.copy(batch_sampler)
        batch_sampler.drop_last = False
    duplicate = copy.copy(loader)
    # A DataLoader rejects the assignment of these.
    vars(duplicate).update(drop_last=False, batch_sampler=batch_sampler)
    return duplicate


def _check_whole_data_set(loader: Any) -> None:
    sampler = loader.sampler
    if getattr(sampler, "num_replicas", 1) > 1:
        raise Refused(
            f"{NAME} reads only one of {sampler.num_replicas} parts of its data set; leave out its "
            f"{type(sampler).__name__}"
        )
