"""Predicts from shapes how much host memory `jaxdist export` needs for the arrays of a model."""

from collections.abc import Mapping
from itertools import compress
from typing import Any

import jax

from jaxdist.algorithms.base import State
from jaxdist.checkpoint.orbax_arrays import CONCURRENT_BYTES
from jaxdist.execution.trainer import Trainer
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.run.export.parameter_names import list_names
from jaxdist.storage.mapped_arrays import COPIED_BYTES
from jaxdist.worker.shapes import size_bytes


def predict_export_bytes(trainer: Trainer, state: State, metadata: Mapping[str, Any]) -> float:
    """The memory for a folder or a file of weights; `metadata` is that of the task.

    A language model is streamed by `unpacking`, so its largest single piece of work counts. Any other model
    is held twice, together with the arrays that its readout reads.
    """
    traced, model = jax.make_jaxpr(trainer.programs.readout, return_shape=True)(state)
    arrays = jax.tree.leaves(state)
    results = jax.tree.leaves(model)

    def list_sources(*indices: int) -> list[Any]:
        _, is_read = remove_dead_code(traced, [i in indices for i in range(len(results))])
        return list(compress(arrays, is_read))

    all_sources = list_sources(*range(len(results)))
    config = metadata.get("config")
    is_language_model = isinstance(config, Mapping) and "vocab_size" in config
    if not is_language_model:
        return size_bytes(all_sources) + 2 * size_bytes(results)

    names = list_names(jax.tree.leaves_with_path(model))
    adapted = [name[1:2] for name in names if name[:1] == ["lora"]]
    # A chunk is held twice, compressed and not.
    chunk_bytes = 2 * min(CONCURRENT_BYTES, max(map(size_bytes, all_sources)))
    peaks = [chunk_bytes]
    for i, (name, x) in enumerate(zip(names, results, strict=True)):
        sources = list_sources(i)
        is_computed = [source.shape for source in sources] != [x.shape]
        if is_computed:  # It may be a mean over workers.
            peaks.append(size_bytes(sources) + 2 * size_bytes(x))
        if "blocks" in name:
            # One block's kernel, LoRA's update and their transpose are held in float32.
            peaks.append(3 * 4 * x.size // x.shape[0])
        elif name[1:] in adapted:  # This is an embedding with trained rows.
            peaks.append(4 * x.size + chunk_bytes)

    unmapped_bytes = sum(size for size in map(size_bytes, all_sources) if size < COPIED_BYTES)
    return max(peaks) + unmapped_bytes
