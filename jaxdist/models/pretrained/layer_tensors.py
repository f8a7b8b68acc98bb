"""Cuts the stacked parameters of a language model into tensors, and merges LoRA into one at a time."""

import math
from collections.abc import Mapping
from functools import partial
from types import ModuleType
from typing import Any

import jax
import numpy as np

from jaxdist.models import lora
from jaxdist.models.pretrained.tensor_files import Stacked, read
from jaxdist.storage.tensor_writing import Tensor
from jaxdist.type_aliases import Params
from jaxdist.utils.any_mesh import under_any_mesh

Leaves = Mapping[tuple[str, ...], Any]


class Merged:
    """The kernel of one block, to which LoRA's update is added in float32 when a part of it is read."""

    def __init__(self, kernel: np.ndarray, factors: lora.Factors, layer: int) -> None:
        a, b = (np.asarray(_of_layer(x, layer), np.float32) for x in factors[:2])
        self.kernel, self.shape = kernel, kernel.shape
        self.inputs = next(n for n in range(kernel.ndim) if math.prod(self.shape[:n]) == len(a))
        self.a = factors.scale * a.reshape(*self.shape[: self.inputs], -1)
        self.b = b.reshape(-1, *self.shape[self.inputs :])

    def __getitem__(self, index: tuple[slice, ...]) -> np.ndarray:
        part = read(self.kernel, np.float32, index)
        part += np.tensordot(self.a[index[: self.inputs]], self.b[:, *index[self.inputs :]], 1)
        return part


class Replaced:
    """An embedding, into which the trained rows of some tokens are put when a part of it is read."""

    def __init__(self, table: Any, rows: Mapping[int, Any]) -> None:
        self.table, self.rows, self.shape = table, rows, table.shape

    def __getitem__(self, index: tuple[slice, ...]) -> np.ndarray:
        part, tokens = (
            read(np.asanyarray(self.table), np.float32, index),
            range(self.shape[0])[index[0]],
        )
        for token, row in self.rows.items():
            if token in tokens:
                part[tokens.index(token)] = np.asarray(row)[index[1]]
        return part


def with_merged(leaves: Leaves, matrices: Params) -> Leaves:
    """The result of a family's `params_of`, with the LoRA matrices merged in."""
    merged = {**leaves}
    for path, factors in lora.factors(matrices).items():
        layers = enumerate(leaves[*path, "kernel"].parts)
        merged[*path, "kernel"] = Stacked([Merged(x, factors, i) for i, x in layers], axis=0)
    return merged | {(name,): Replaced(leaves[name,], x) for name, x in lora.rows(matrices).items()}


def tensors_of(
    family: ModuleType, params: Leaves, matrices: Params, dtype: Any
) -> dict[str, Tensor]:
    """The tensors of transformers by name; none is read or computed before it is written."""
    updates: Leaves = {(*path, "kernel"): x for path, x in lora.factors(matrices).items()}

    def of_block(path: tuple[str, ...], layer: int) -> np.ndarray:
        x = _of_layer(params[path], layer)
        return family.tensor_of(path, Merged(x, updates[path], layer)[()] if path in updates else x)

    def outside(path: tuple[str, ...]) -> np.ndarray:
        rows = lora.rows(matrices).get(path[0])
        return Replaced(params[path], rows)[:, :] if rows else np.asarray(params[path])

    tensors = {}
    for path, x in sorted(params.items()):
        if path[0] != "blocks":
            tensors[family.name_of(path)] = Tensor(x.shape, dtype, partial(outside, path))
            continue
        shape = family.tensor_of(path, np.broadcast_to(False, x.shape[1:])).shape
        for layer in range(len(x)):
            tensors[family.name_of(path, layer)] = Tensor(
                shape, dtype, partial(of_block, path, layer)
            )
    return tensors


@under_any_mesh
def _of_layer(stacked: Any, layer: int) -> np.ndarray:
    """One layer of a parameter on the host. Converting a whole JAX array would cache a copy of it there."""
    if isinstance(stacked, jax.Array):
        has_all_layers = stacked.sharding.shard_shape(stacked.shape)[0] == len(stacked)
        is_on_host = [x.platform for x in stacked.devices()] == ["cpu"]
        if stacked.is_fully_addressable and has_all_layers and not is_on_host:
            return np.asarray(jax.lax.dynamic_index_in_dim(stacked, layer, keepdims=False))
    return np.asarray(stacked)[layer]
