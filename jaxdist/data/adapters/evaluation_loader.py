"""Reads the batches of an evaluation from a data loader, in the same order at every pass."""

import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from functools import partial
from typing import Any

import jax

from jaxdist.data.adapters import loader_checks, loader_processes
from jaxdist.data.adapters.source_stream import arrays
from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils import result_warnings

NAME = "the loader of an evaluation"
END = object()  # stands for the batch after the last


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
        _warn_of_unused_examples(loader)
        loader = _copy_without_shuffling(loader)
        if not loader.num_workers:
            check = loader_checks.RandomnessCheck(_read_next, loader_checks.RANDOM_EVALUATION)
            return partial(_read_batches, loader, read_next=check)
    return partial(_read_batches, loader)


def _read_next(batches: Iterator[Any]) -> Any:
    return next(batches, END)


def _read_batches(loader: Any, *, read_next: Callable[[Any], Any] = _read_next) -> Iterator[PyTree]:
    if loader_processes.is_data_loader(loader):
        # This seeds the worker processes alike at every pass, and leaves the user's generators alone.
        loader.generator = sys.modules["torch"].Generator().manual_seed(0)
    batches = loader_processes.iterate(loader)
    for number in itertools.count():
        batch = read_next(batches)
        if batch is END:
            return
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


def _warn_of_unused_examples(loader: Any) -> None:
    sampler = loader.sampler
    if getattr(sampler, "num_replicas", 1) > 1:
        result_warnings.warn(
            f"{NAME} reads only one of {sampler.num_replicas} parts of its data set; leave out its "
            f"{type(sampler).__name__}",
            stacklevel=5,
        )
    if loader.drop_last and (not isinstance(sampler, Sized) or len(sampler) % loader.batch_size):
        result_warnings.warn(
            f"{NAME} leaves out the examples of a short last batch; write drop_last=False",
            stacklevel=5,
        )
