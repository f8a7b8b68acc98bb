"""Applies a function of whole matrices to arrays that are split over the devices of a worker.

The devices work in rounds. In each, an all-to-all gives every device another whole matrix, and a second one
returns the results. So an entry travels twice for each mesh axis, and a device holds one matrix at a time.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import PartitionSpec, get_abstract_mesh


class Stack(NamedTuple):
    """An array of one or more matrices.

    Attributes:
      shape: its shape.
      names: the mesh axes over which each dimension is split.
      matrix: the dimensions of one matrix, in ascending order. The others count matrices.
    """

    shape: tuple[int, ...]
    names: tuple[tuple[str, ...], ...]
    matrix: tuple[int, ...]

    @property
    def batch(self) -> tuple[int, ...]:
        """The dimensions that count matrices."""
        return tuple(d for d in range(len(self.shape)) if d not in self.matrix)

    @property
    def devices(self) -> int:
        """The number of devices over which one matrix is split."""
        return math.prod(map(self.shards, self.matrix))

    @property
    def per_device(self) -> int:
        """The number of matrices of which a device has a part."""
        return math.prod(self.shape[d] // self.shards(d) for d in self.batch)

    def shards(self, dimension: int) -> int:
        """The number of parts into which a dimension is split."""
        return math.prod(get_abstract_mesh().shape[name] for name in self.names[dimension])


def map_matrices(
    function: Callable[..., jax.Array], stack: Stack, arrays: Sequence[jax.Array], *others: Any
) -> list[jax.Array]:
    """`[function(x, *others) for x in arrays]`, for a function that treats each matrix separately.

    Args:
      function: keeps the shape of its first argument, and takes any number of matrices in it.
      stack: describes each of the arrays.
      arrays: their matrices share the rounds.
      *others: small arrays, which every device gets.
    """
    front = range(len(stack.batch))
    count = stack.per_device * len(arrays)
    moves = []  # Each is the mesh axis of an all-to-all, and the dimension that it gathers.
    for position, dimension in enumerate(stack.matrix, start=1):
        moves += [(name, position) for name in reversed(stack.names[dimension])]

    def map_shards(shards: list[jax.Array], others: Any) -> list[jax.Array]:
        def run_round(x: jax.Array) -> jax.Array:
            for name, dimension in moves:
                x = lax.all_to_all(x, name, 0, dimension, tiled=True)
            x = function(jnp.expand_dims(x[0], stack.batch), *others).reshape(x.shape)
            for name, dimension in reversed(moves):
                x = lax.all_to_all(x, name, dimension, 0, tiled=True)
            return x

        stacked = jnp.stack([jnp.moveaxis(x, stack.batch, front) for x in shards])
        shard_shape = stacked.shape[-len(stack.matrix) :]
        padding = [(0, -count % stack.devices)] + [(0, 0)] * len(shard_shape)
        padded = jnp.pad(stacked.reshape(count, *shard_shape), padding)
        rounds = padded.reshape(-1, stack.devices, *shard_shape)

        results = lax.map(run_round, rounds)
        results = results.reshape(-1, *shard_shape)[:count].reshape(stacked.shape)
        return [jnp.moveaxis(x, front, stack.batch) for x in results]

    spec = PartitionSpec(*stack.names)
    return jax.shard_map(
        map_shards,
        axis_names={*get_abstract_mesh().auto_axes},
        in_specs=(spec, PartitionSpec()),
        out_specs=spec,
        check_vma=False,
    )([*arrays], others)
