"""Finds the examples that PyTorch DataLoaders share, without loading any."""

import contextlib
import os
import sys
from collections.abc import Collection, Sequence, Sized
from functools import partial
from pathlib import PurePath
from typing import Any

import numpy as np

from jaxdist.data.adapters.arrow_rows import hash_stored_rows, is_arrow_dataset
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


def has_arrow_transform(loader: Any) -> bool:
    """Whether a loader reads a Hugging Face data set through `with_transform` or `set_transform`."""
    if not is_data_loader(loader):
        return False
    dataset, _ = _resolve_subsets(loader)
    return is_arrow_dataset(dataset) and dataset.format["type"] == "custom"


def find_stored_examples(
    loader: Any, *, reads_arrow: bool
) -> tuple[list[np.ndarray], np.ndarray] | None:
    """Arrays with a row for each example of a loader's data set, and the rows that the loader draws.

    They tell examples apart before any random augmentation. The result is None if the data set has none.
    With `reads_arrow`, a Hugging Face data set gives hashes of its rows.
    """
    if not is_data_loader(loader):
        return None
    dataset, indices = _resolve_subsets(loader)
    if not len(indices) or indices.dtype.kind not in "iu":
        return None
    if type(dataset) is sys.modules["torch.utils.data"].TensorDataset:
        return arrays(list(dataset.tensors), step=0, name="a TensorDataset"), indices
    if reads_arrow and is_arrow_dataset(dataset):
        hashes = hash_stored_rows(dataset, indices)
        return [hashes], np.arange(len(hashes))
    rows = _find_rows(dataset)
    return None if rows is None else ([rows], indices)


def _find_rows(dataset: Any) -> np.ndarray | None:
    """The largest array with a row for each example among a data set's attributes, or hashes of its paths."""
    if not isinstance(dataset, Sized) or not len(dataset):
        return None
    attributes = [*getattr(dataset, "__dict__", {}).values()]
    folders = {os.path.abspath(x) for x in attributes if _is_path(x) and os.path.isdir(x)}
    for column in _list_columns(attributes, len(dataset)):
        folder = _find_folder(_select_path(column[0]), folders)
        if folder is not None:
            files = (os.path.join(folder, str(_select_path(sample))) for sample in column)
            return np.array([hash(os.path.abspath(file)) for file in files])

    array_types = (np.ndarray, sys.modules["torch"].Tensor)
    candidates = []
    for value in attributes:
        if isinstance(value, array_types) and value.ndim > 1 and len(value) == len(dataset):
            # A tensor may be sparse or on a GPU.
            with contextlib.suppress(TypeError, RuntimeError):
                candidates.append(value if isinstance(value, np.ndarray) else value.numpy())
    numeric = [array for array in candidates if array.dtype.kind in "biuf"]
    return max(numeric, key=np.size, default=None)


def _select_path(sample: Any) -> Any:
    """An ImageFolder has pairs of a path and a class."""
    return sample[0] if isinstance(sample, tuple) and sample else sample


def _list_columns(attributes: Sequence[Any], length: int) -> list[Any]:
    """The lists, vectors and columns of data frames that have an entry for each example."""
    pandas = sys.modules.get("pandas")
    columns = []
    for value in attributes:
        if isinstance(value, list) or (isinstance(value, np.ndarray) and value.ndim == 1):
            columns.append(value)
        elif pandas and isinstance(value, pandas.DataFrame | pandas.Series):
            columns += [column.array for _, column in pandas.DataFrame(value).items()]
        elif pandas and isinstance(value, pandas.api.extensions.ExtensionArray):
            columns.append(value)
    return [column for column in columns if len(column) == length]


def _find_folder(name: Any, folders: Collection[str]) -> str | None:
    """The folder to which the name of a file is relative; None if there is none, or several."""
    if not _is_path(name):
        return None
    if os.path.isfile(name):
        return os.curdir
    matches = [folder for folder in folders if os.path.isfile(os.path.join(folder, name))]
    return matches[0] if len(matches) == 1 else None


def _is_path(value: object) -> bool:
    return isinstance(value, str | PurePath)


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
