"""Lets a model on explicit mesh axes compute a batch whose examples its devices cannot share evenly."""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec, reshard

from jaxdist.tasks.base import Evaluation
from jaxdist.type_aliases import Params, PyTree


def call_padded(
    function: Callable[[Params, PyTree], PyTree], params: Params, batch: PyTree
) -> PyTree:
    """Calls a function with results `[examples, ...]`, if need be on a batch that repeats its first example.

    A model that names an explicit axis for the examples, as in `out_sharding=P("data")`, cannot be traced for
    the last batch of a test set.
    """
    mesh = jax.sharding.get_abstract_mesh()
    try:
        return function(params, batch)
    except ValueError:  # An error that the length has not caused is raised again below.
        count = len(jax.tree.leaves(batch)[0])
        missing = -count % math.prod(mesh.shape[name] for name in mesh.explicit_axes)
        if not missing:
            raise

    def pad(x: jax.Array) -> jax.Array:
        whole = reshard(x, PartitionSpec())
        return jnp.concatenate([whole, whole[:1].repeat(missing, 0)])

    results = function(params, jax.tree.map(pad, batch))
    return jax.tree.map(lambda x: reshard(x, PartitionSpec())[:count], results)


def pad_stacked(evaluation: Evaluation) -> Evaluation:
    """Applies `call_padded` to an evaluation with a result for each example. Sums would count the padding."""
    if evaluation.merge != "stack":
        return evaluation

    def measure(params: Params, batch: PyTree, key: jax.Array) -> PyTree:
        return call_padded(lambda model, rows: evaluation.measure(model, rows, key), params, batch)

    return evaluation._replace(measure=measure)
