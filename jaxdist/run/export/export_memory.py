"""Predicts from shapes how much host memory `jaxdist export` needs for the arrays of a model."""

from collections.abc import Mapping
from itertools import compress
from typing import Any

import jax

from jaxdist.algorithms.base import State
from jaxdist.checkpoint.orbax_arrays import CONCURRENT_BYTES
from jaxdist.execution.trainer import Trainer
from jaxdist.jaxprs.editing import remove_dead_code
from jaxdist.run.export.exported_model import names_of
from jaxdist.storage.mapped_arrays import COPIED_BYTES
from jaxdist.worker.shapes import size_bytes


def export_bytes(trainer: Trainer, state: State, metadata: Mapping[str, Any]) -> float:
    """The memory for a folder or a file of weights; `metadata` is that of the task.

    A language model is streamed by `unpacking`, so its largest single piece of work counts. Any other model
    is held twice, together with the arrays that its readout reads.
    """
    traced, model = jax.make_jaxpr(trainer.programs.readout, return_shape=True)(state)
    arrays, results = jax.tree.leaves(state), jax.tree.leaves(model)

    def inputs(*indices: int) -> list[Any]:
        return [
            *compress(
                arrays, remove_dead_code(traced, [i in indices for i in range(len(results))])[1]
            )
        ]

    read, config = inputs(*range(len(results))), metadata.get("config")
    if not (isinstance(config, Mapping) and "vocab_size" in config):
        return size_bytes(read) + 2 * size_bytes(results)
    names = names_of(jax.tree.leaves_with_path(model))
    adapted = [name[1:2] for name in names if name[:1] == ["lora"]]
    needs = [2 * min(CONCURRENT_BYTES, max(map(size_bytes, read)))]  # a chunk, compressed and not
    for i, (name, x) in enumerate(zip(names, results, strict=True)):
        sources = inputs(i)
        if [source.shape for source in sources] != [x.shape]:  # such as a mean over workers
            needs.append(size_bytes(sources) + 2 * size_bytes(x))
        if "blocks" in name:  # one block's kernel, LoRA's update and their transpose, in float32
            needs.append(3 * 4 * x.size // x.shape[0])
        elif name[1:] in adapted:  # an embedding with trained rows
            needs.append(4 * x.size + needs[0])
    return max(needs) + sum(size for size in map(size_bytes, read) if size < COPIED_BYTES)
