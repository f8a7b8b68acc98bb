"""Finds PyTorch DataLoaders that omit or repeat examples, or whose batches a run cannot use."""

import itertools
from collections.abc import Collection, Iterator, Sequence, Sized
from typing import Any

import jax

from jaxdist.data.adapters.loader_processes import is_data_loader
from jaxdist.data.adapters.reading import fingerprint
from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn


def check_ranks(loaders: Sequence[Any]) -> None:
    """Rejects loaders that have DistributedSamplers, but not one for each part of the data."""
    batch_samplers = [getattr(loader, "batch_sampler", loader) for loader in loaders]
    samplers = [getattr(x, "sampler", x) for x in batch_samplers]
    if not all(hasattr(x, "num_replicas") and hasattr(x, "rank") for x in samplers):
        return

    parts = samplers[0].num_replicas
    ranks = {sampler.rank for sampler in samplers}
    if lacks_parts(ranks, parts):
        raise Refused(
            f"the {type(samplers[0]).__name__} gives this run only {len(ranks)} of {parts} parts of the data "
            "in each epoch; write shuffle=True in place of the sampler, or pass a list with one loader for "
            "each rank and no workers=; to train on one part, use a torch.utils.data.Subset"
        )


def lacks_parts(ranks: Collection[int], parts: int) -> bool:
    """Whether a run misses parts of the data. With `process_local`, other processes have other ranks."""
    processes = jax.process_count() if jax.distributed.is_initialized() else 1
    return len(ranks) * processes < parts


def warn_of_short_batch(loader: Any, *, workers: int, is_only: bool) -> None:
    """Warns if a loader that is read in order ends its epochs with a batch that its workers cannot share."""
    batch_size = getattr(loader, "batch_size", None)
    if not batch_size or getattr(loader, "drop_last", False):
        return
    if isinstance(loader.sampler, Sized):
        steps, rest = divmod(len(loader.sampler), batch_size)
        # The batches of several loaders or processes must also fit each other.
        is_alone = is_only and not jax.distributed.is_initialized()
        if steps and rest and (rest % workers or not is_alone):
            warn(f"the loader's short last batch may fail at step {steps}; write drop_last=True")


def check_sharding(batches: Iterator[Any], loader: Any, *, name: str) -> Iterator[Any]:
    """Passes on a loader's batches, and rejects an IterableDataset whose processes all begin alike."""
    if is_data_loader(loader) and loader.num_workers > 1 and not isinstance(loader.sampler, Sized):
        processes = loader.num_workers
        first_batches = [*itertools.islice(batches, processes + 1)]
        digests = [fingerprint(batch, name=name) for batch in first_batches]
        # The last is the second batch of the first process. If it is alike too, the data are constant.
        if digests and digests.count(digests[0]) == processes and len({*digests[:processes]}) == 1:
            raise Refused(
                "the DataLoader's processes begin with the same batch, so its IterableDataset gives every "
                f"example {processes} times; write num_workers=1, or shard it in __iter__ with "
                "torch.utils.data.get_worker_info()"
            )
        yield from first_batches
    yield from batches
