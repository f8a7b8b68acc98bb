"""Finds out on the devices whether all workers hold the same model, which is then measured only once."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import Sharding

from jaxdist.execution import frozen
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils.keys import is_key
from jaxdist.utils.per_array import summarize_each

# Returns the models of all workers, with leaves `[workers, ...]`, from a state or from these models.
PointsOf = Callable[[PyTree], Params]


class Comparison(NamedTuple):
    """How the workers' models compare with one model, in all arrays that are not frozen.

    Attributes:
      is_equal: whether every worker holds that model. A NaN equals nothing.
      may_agree: False if the workers certainly differ from each other.
    """

    is_equal: jax.Array
    may_agree: jax.Array


def compare(points_of: PointsOf, source: PyTree, model: Params) -> Comparison:
    """Compares the workers' models with one model. Only a few numbers leave each worker's devices.

    >>> points = jnp.float32([[1, 2], [1, 2]])
    >>> [*map(bool, compare(lambda x: x, points, jnp.float32([1, 3])))]
    [False, True]
    """

    def compare_array(rows: jax.Array, array: jax.Array) -> tuple[jax.Array, jax.Array]:
        larger_entries = (rows > array[None]).sum(range(1, rows.ndim), dtype=jnp.uint32)
        return (rows != array[None]).any(), larger_entries

    differs, larger_entries = summarize_each(
        compare_array, _list_changing(points_of(source)), _list_changing(model)
    )
    counts = larger_entries.sum(0)  # Equal workers have equal counts, even if these overflow.
    return Comparison(~differs.any(), counts.min() == counts.max())


def _list_changing(model: Params) -> list[jax.Array]:
    changing, _ = frozen.split_frozen(model)
    return [jax.random.key_data(x) if is_key(x) else x for x in jax.tree.leaves(changing)]


def read_maximum(
    points_of: PointsOf, source: PyTree, shardings: tuple[Sharding, ...]
) -> list[jax.Array]:
    """The elementwise maximum over the workers of each array that is not frozen.

    If the workers agree, this is their model. Their mean is not, because it rounds.
    """
    changing, _ = frozen.split_frozen(points_of(source))
    arrays = [_maximum(rows) for rows in jax.tree.leaves(changing)]
    return lax.with_sharding_constraint(arrays, list(shardings))


def _maximum(rows: jax.Array) -> jax.Array:
    if not is_key(rows):
        return rows.max(0)
    data = jax.random.key_data(rows).max(0)
    return jax.random.wrap_key_data(data, impl=jax.random.key_impl(rows))


class ModelComparer:
    """The jitted functions of this module, for one way to read the workers' models."""

    def __init__(self, points_of: PointsOf) -> None:
        self.compare = jax.jit(partial(compare, points_of))
        self._read_maximum = jax.jit(partial(read_maximum, points_of), static_argnums=1)

    def prepare_search(self, source: PyTree, like: Params) -> Callable[[], Params | None]:
        """Returns a function that finds the model which all workers hold, or None if they differ.

        The model is sharded like `like`, and shares its frozen arrays. The function holds no other array of
        `like`, so the devices need room for only one of the two.
        """
        changing, frozen_arrays = frozen.split_frozen(like)
        structure = jax.tree.structure(changing)
        shardings = tuple(x.sharding for x in jax.tree.leaves(changing))

        def find_common_model() -> Params | None:
            arrays = self._read_maximum(source, shardings)
            model = structure.unflatten(arrays).joined(frozen_arrays)
            return model if self.compare(source, model).is_equal else None

        return find_common_model
