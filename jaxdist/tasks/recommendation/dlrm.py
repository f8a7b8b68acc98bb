"""DLRM, a model of clicks: embedding tables for categories, an MLP for numbers, and their inner products.

Naumov et al., Deep Learning Recommendation Model for Personalization and Recommendation Systems, 2019.
arXiv:1906.00091
"""

from collections.abc import Callable
from itertools import accumulate
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.typing import Dtype
from jax.sharding import PartitionSpec

from jaxdist.errors import Refused

# The mesh axes over which the columns of the tables and the examples are split.
_AXES = ("fsdp", "model")


class DLRM(nn.Module):
    """Predicts a click from numbers and categories.

    An MLP makes a vector of the numbers, and each category has a vector in the table of its feature. A second
    MLP gets the first vector and the inner products of all pairs of vectors. All tables are rows of one
    parameter, `embeddings`, so one lookup serves all features.

    Input: `dense`, floating point [batch, numbers]; `category`, integers [batch, len(rows)], where those of
    feature i are from 0 to rows[i] - 1. A larger one reads the last row of its table.
    Output: the log-odds of a click, [batch], in float32 or wider.

    Attributes:
      rows: the number of categories of each feature.
      width: the size of the vectors.
      bottom: the widths of the hidden layers of the first MLP.
      top: the widths of the hidden layers of the second MLP.
      dtype: the dtype of the computation, for instance `jnp.bfloat16`; the parameters stay float32. None
        means inferred from the parameters.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> model = DLRM(rows=(1000, 20), width=8, bottom=(16,), top=(16,))
      >>> inputs = jnp.zeros((5, 4)), jnp.zeros((5, 2), int)
      >>> logits, params = jax.eval_shape(model.init_with_output, jax.random.key(0), *inputs)
      >>> logits.shape, params["params"]["embeddings"].shape
      ((5,), (1020, 8))
    """

    rows: tuple[int, ...]
    width: int = 16
    bottom: tuple[int, ...] = (64,)
    top: tuple[int, ...] = (64,)
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, dense: jax.Array, category: jax.Array) -> jax.Array:
        """The log-odds of a batch of examples."""
        self._check(dense, category)
        table = self.param("embeddings", _initial_tables, self.rows, self.width)
        last = np.array([self.rows], np.int32) - 1
        first = np.array([[0, *accumulate(self.rows[:-1])]], np.int32)
        rows = jnp.clip(category.astype(jnp.int32), 0, last) + first
        vectors = _lookup(table, rows, self.dtype)

        x = _by_examples(dense)
        for i, width in enumerate((*self.bottom, self.width)):
            x = nn.relu(nn.Dense(width, dtype=self.dtype, name=f"bottom_{i}")(x))
        vectors = jnp.concatenate([x[:, None], vectors.astype(x.dtype)], axis=1)
        products = jnp.einsum("bfw,bgw->bfg", vectors, vectors).reshape(x.shape[0], -1)
        pairs = np.flatnonzero(np.triu(np.ones((len(self.rows) + 1,) * 2), 1))
        x = jnp.concatenate([x, products[:, pairs]], axis=1)
        for i, width in enumerate(self.top):
            x = nn.relu(nn.Dense(width, dtype=self.dtype, name=f"top_{i}")(x))
        x = nn.Dense(1, dtype=self.dtype, name="top_out")(x)[:, 0]
        return x.astype(np.promote_types(x.dtype, jnp.float32))

    def _check(self, dense: jax.Array, category: jax.Array) -> None:
        if not self.rows or min(self.rows) < 1:
            raise Refused(
                f"DLRM has rows={self.rows}: expected the number of categories of each feature, 1 or more; "
                "write rows=(1000, 20)"
            )
        if category.shape != (*dense.shape[:1], len(self.rows)) or dense.ndim != 2:
            raise Refused(
                f"DLRM got numbers of shape {dense.shape} and categories of shape {category.shape}: expected "
                f"[batch, numbers] and [batch, {len(self.rows)}], one category for each of rows"
            )
        if not jnp.issubdtype(category.dtype, jnp.integer):
            raise Refused(
                f"DLRM got categories of type {category.dtype}: expected integers, the rows of the tables; "
                "write category.astype(jnp.int32)"
            )


def dlrm_sharding(
    *, fsdp: int = 1, model: int = 1
) -> Callable[[str, tuple[int, ...]], PartitionSpec]:
    """How the parameters of `DLRM` are split over the devices of one worker: tables by columns.

    Every device looks up its columns of the vectors of all examples. Then the devices exchange them, so that
    each has the whole vectors of its examples. A device sends less than the vectors of its examples, and as
    much again for the gradient; the tables are never sent. The MLPs are small, and replicated on every
    device.

    Args:
      fsdp: the size of the mesh axis "fsdp"; 1: the mesh has none.
      model: the size of the mesh axis "model"; 1: the mesh has none. Both axes split the tables alike.

    Returns:
      A function from the path and the shape of a leaf to its `PartitionSpec`, for `sharding=` of `jd.execute`
      and `jd.Execution`. It places the optimizer's copies of a parameter like the parameter.

    Example:
      >>> rule = dlrm_sharding(fsdp=2, model=4)
      >>> rule("['embeddings']", (1020, 16)), rule("['embeddings']", (1020, 6)), rule("['top_0']", (64, 16))
      (P(None, ('fsdp', 'model')), P(None, 'fsdp'), P())
    """
    sizes = {"fsdp": fsdp, "model": model}

    def rule(path: str, shape: tuple[int, ...]) -> PartitionSpec:
        if not path.endswith("['embeddings']") or len(shape) != 2:
            return PartitionSpec()
        axes = _dividing(shape[1], sizes)
        return PartitionSpec(None, axes) if axes else PartitionSpec()

    return rule


def _initial_tables(key: jax.Array, rows: tuple[int, ...], width: int) -> jax.Array:
    """Initializes each table uniformly between -1 / sqrt(rows) and 1 / sqrt(rows)."""
    largest = jnp.concatenate([jnp.full((count, 1), count**-0.5) for count in rows])
    return largest * jax.random.uniform(key, (sum(rows), width), minval=-1)


def _dividing(length: int, sizes: Any) -> tuple[str, ...]:
    """The mesh axes that can shard a dimension of this length, chosen greedily while they divide it."""
    axes: tuple[str, ...] = ()
    for axis in _AXES:
        if sizes.get(axis, 1) > 1 and length % sizes[axis] == 0:
            axes, length = (*axes, axis), length // sizes[axis]
    return axes


def _lookup(table: jax.Array, rows: jax.Array, dtype: Dtype | None) -> jax.Array:
    """Looks up the embeddings of `rows` [batch, features], and shards the result over the batch.

    Without the three constraints XLA gathers the table, or sums the vectors of all examples over the devices.
    """
    columns = _split(table.shape[1])
    vectors = _constrained(table[_constrained(rows, None, None)], None, None, columns)
    return _by_examples(vectors if dtype is None else vectors.astype(dtype))


def _by_examples(x: jax.Array) -> jax.Array:
    return _constrained(x, _split(x.shape[0]), *[None] * (x.ndim - 1))


def _split(length: int) -> tuple[str, ...] | None:
    """The axes of the mesh over which a dimension of this length is split."""
    mesh = jax.sharding.get_abstract_mesh()
    return _dividing(length, {axis: mesh.shape[axis] for axis in mesh.auto_axes}) or None


def _constrained(x: jax.Array, *split: Any) -> jax.Array:
    """Applies a sharding constraint, unless the mesh has no `fsdp` or `model` axis."""
    if not {*_AXES} & {*jax.sharding.get_abstract_mesh().auto_axes}:
        return x
    return jax.lax.with_sharding_constraint(x, PartitionSpec(*split))
