"""Finds the examples that PyTorch DataLoaders share, without loading any."""

import contextlib
import os
import sys
from collections.abc import Sequence, Sized
from functools import partial
from typing import Any

import numpy as np

from jaxdist.data.adapters.loader_processes import is_data_loader
from jaxdist.data.adapters.source_stream import arrays

COMPARED_INDICES = 10_000_000


def find_loaders(batches: Any) -> list[Any]:
    """The DataLoaders behind `Evaluation.batches`, which holds them as arguments of nested partials."""
    if isinstance(batches, partial):
        return [loader for argument in batches.args for loader in find_loaders(argument)]
    return [batches] if is_data_loader(batches) else []


def count_shared_examples(training_loaders: Sequence[Any], test_loader: Any) -> int:
    """Counts the test examples that a training loader draws from the same data set object."""
    test_dataset, test_indices = _resolve_subsets(test_loader)
    is_trained = np.zeros(len(test_indices), bool)
    for loader in filter(is_data_loader, training_loaders):
        dataset, indices = _resolve_subsets(loader)
        if dataset is test_dataset:
            is_trained |= np.isin(test_indices, indices)
    return int(is_trained.sum())


def find_stored_examples(loader: Any) -> tuple[list[np.ndarray], np.ndarray] | None:
    """Arrays with a row for each example of a loader's data set, and the rows that the loader draws.

    They tell examples apart before any random augmentation. The result is None if the data set has none.
    """
    if not is_data_loader(loader):
        return None
    dataset, indices = _resolve_subsets(loader)
    if not len(indices) or indices.dtype.kind not in "iu":
        return None
    if type(dataset) is sys.modules["torch.utils.data"].TensorDataset:
        return arrays(list(dataset.tensors), step=0, name="a TensorDataset"), indices
    rows = _find_rows(dataset)
    return None if rows is None else ([rows], indices)


def _find_rows(dataset: Any) -> np.ndarray | None:
    """The largest array with a row for each example among a data set's attributes, or hashes of its paths."""
    if not isinstance(dataset, Sized) or not len(dataset):
        return None
    array_types = (np.ndarray, sys.modules["torch"].Tensor)
    candidates = []
    for value in getattr(dataset, "__dict__", {}).values():
        if isinstance(value, array_types) and value.ndim > 1 and len(value) == len(dataset):
            # A tensor may be sparse or on a GPU.
            with contextlib.suppress(TypeError, RuntimeError):
                candidates.append(value if isinstance(value, np.ndarray) else value.numpy())
        elif isinstance(value, list) and len(value) == len(dataset) and _is_file(value[0]):
            return np.array([hash(os.path.abspath(_select_path(sample))) for sample in value])
    numeric = [array for array in candidates if array.dtype.kind in "biuf"]
    return max(numeric, key=np.size, default=None)


def _select_path(sample: Any) -> Any:
    """An ImageFolder has pairs of a path and a class."""
    return sample[0] if isinstance(sample, tuple) and sample else sample


def _is_file(sample: Any) -> bool:
    path = _select_path(sample)
    return isinstance(path, str | os.PathLike) and os.path.isfile(path)


def _resolve_subsets(loader: Any) -> tuple[Any, np.ndarray]:
    """The data set below all Subsets of a loader, and the indices that the loader draws from it."""
    dataset = loader.dataset
    indices = np.asarray(_list_indices(loader))
    while indices.dtype.kind in "iu" and type(dataset) is sys.modules["torch.utils.data"].Subset:
        indices = np.asarray(dataset.indices)[indices]
        dataset = dataset.dataset
    if indices.ndim != 1:
        return dataset, np.zeros(0, int)
    return dataset, indices


def _list_indices(loader: Any) -> Any:
    """The indices that a loader may draw; none for a user's sampler, which drawing could change."""
    torch_data = sys.modules["torch.utils.data"]
    sampler = loader.batch_sampler
    if type(sampler) is not torch_data.BatchSampler:
        return []
    sampler = sampler.sampler
    if type(sampler) in (torch_data.SequentialSampler, torch_data.RandomSampler):
        return np.arange(min(len(sampler.data_source), COMPARED_INDICES))
    if type(sampler) is torch_data.DistributedSampler:
        return np.arange(min(len(sampler.dataset), COMPARED_INDICES))
    if type(sampler) is torch_data.WeightedRandomSampler:
        return np.flatnonzero(sampler.weights.numpy())
    if type(sampler) is torch_data.SubsetRandomSampler:
        sampler = sampler.indices
    if isinstance(sampler, (list, tuple, range, np.ndarray, sys.modules["torch"].Tensor)):
        return sampler[:COMPARED_INDICES]
    return []
