"""A two-tower model for recommendation: the score is the inner product of a user's and an item's vector.

Koren, Bell and Volinsky, Matrix Factorization Techniques for Recommender Systems, Computer 42, 2009.
Yi et al., Sampling-Bias-Corrected Neural Modeling for Large Corpus Item Recommendations, RecSys 2019.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.typing import Dtype
from jax.sharding import PartitionSpec

from jaxdist.errors import Refused


class TwoTower(nn.Module):
    """Scores items for users, each of which has a vector and a bias.

    Without hidden layers this is a matrix factorization.

    Input: the numbers of users and of items, integers that broadcast against each other: [users, 1] and
    [users, items] score several items for each user.
    Output: scores in their common shape, in float32 or wider.

    Attributes:
      users: the number of users.
      items: the number of items.
      width: the size of the vectors.
      hidden: the widths of dense layers with ReLU, between the embedding and the vector of each tower.
      dtype: the dtype of the computation; the parameters stay float32. None means inferred from the
        parameters.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> model = TwoTower(users=1000, items=400, width=8)
      >>> user, item = jnp.zeros((5, 1), int), jnp.zeros((5, 10), int)
      >>> scores, params = jax.eval_shape(model.init_with_output, jax.random.key(0), user, item)
      >>> scores.shape, sum(leaf.size for leaf in jax.tree.leaves(params))
      ((5, 10), 12600)
    """

    users: int
    items: int
    width: int = 8
    hidden: tuple[int, ...] = ()
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, user: jax.Array, item: jax.Array) -> jax.Array:
        """The score of each pair."""
        vectors, biases = [], []
        for tower, rows, number in (("user", self.users, user), ("item", self.items, item)):
            if not jnp.issubdtype(number.dtype, jnp.integer):
                raise Refused(
                    f"TwoTower got a {tower} of type {number.dtype}: expected integers from 0 to {rows - 1}; "
                    f"write {tower}.astype(jnp.int32)"
                )
            table = self.param(
                f"{tower}_embedding", nn.initializers.normal(0.1), (rows, self.width)
            )
            x = table[number] if self.dtype is None else table[number].astype(self.dtype)
            for i, width in enumerate(self.hidden):
                x = nn.relu(nn.Dense(width, dtype=self.dtype, name=f"{tower}_hidden_{i}")(x))
            if self.hidden:
                x = nn.Dense(self.width, dtype=self.dtype, name=f"{tower}_out")(x)
            vectors.append(x)
            biases.append(self.param(f"{tower}_bias", nn.initializers.zeros, (rows,))[number])
        products = vectors[0] * vectors[1]
        wide = np.promote_types(products.dtype, jnp.float32)
        return jnp.sum(products.astype(wide), axis=-1) + biases[0] + biases[1]


def embedding_sharding(axis: str, size: int) -> Callable[[str, tuple[int, ...]], PartitionSpec]:
    """Splits tables over the devices of a worker by rows, for `sharding=` of `jd.execute` and `jd.Execution`.

    Args:
      axis: the mesh axis, for instance `"model"`.
      size: its size. A table whose number of rows it does not divide stays whole, like all other parameters.

    Example:
      >>> rule = embedding_sharding("model", 4)
      >>> rule("['user_embedding']", (1000, 8)), rule("['item_embedding']", (30, 8))
      (P('model', None), P())
    """

    def rule(path: str, shape: tuple[int, ...]) -> PartitionSpec:
        table = path.endswith(("_embedding']", "_bias']")) and shape and shape[0] % size == 0
        return PartitionSpec(axis, *[None] * (len(shape) - 1)) if table else PartitionSpec()

    return rule
