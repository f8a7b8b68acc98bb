"""A multilayer perceptron for small images, 784-64-10 by default.

Rumelhart et al., Learning representations by back-propagating errors, Nature 323, 1986.
"""

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.typing import Dtype

from jaxdist.errors import Refused


class MLP(nn.Module):
    """Dense layers with ReLU between them, over the flattened input.

    Input: floating point, [batch, ...]; everything after the batch axis is one example.
    Output: logits, [batch, features[-1]], in float32 or wider.

    Attributes:
      features: the width of each layer; the last is the number of classes.
      residual: whether each hidden layer after the first adds its input to its output, where both have the
        same width.
      dtype: the dtype of the computation, for instance `jnp.bfloat16`; the parameters stay float32. None
        means inferred from parameters and input.

    Example:
      50,890 parameters on 28x28 images: 784 * 64 + 64 + 64 * 10 + 10.

      >>> import jax, jax.numpy as jnp
      >>> images = jnp.zeros((32, 28, 28, 1))
      >>> logits, params = jax.eval_shape(MLP().init_with_output, jax.random.key(0), images)
      >>> logits.shape
      (32, 10)
      >>> sum(leaf.size for leaf in jax.tree.leaves(params))
      50890
    """

    features: tuple[int, ...] = (64, 10)
    residual: bool = False
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """The logits of a batch of images."""
        if not self.features:
            raise Refused(
                "MLP has features=(): expected at least the number of classes; "
                "write MLP(features=(64, 10))"
            )
        if not jnp.issubdtype(x.dtype, jnp.floating):
            raise Refused(
                f"MLP got an input of type {x.dtype}: expected floating point near [0, 1]; "
                "write images.astype(jnp.float32) / 255"
            )
        x = x.reshape(x.shape[0], -1)
        for i, width in enumerate(self.features[:-1]):
            hidden = nn.relu(nn.Dense(width, dtype=self.dtype)(x))
            x = hidden + x if self.residual and i and x.shape[-1] == width else hidden
        x = nn.Dense(self.features[-1], dtype=self.dtype)(x)
        # The softmax of the loss needs float32.
        return x.astype(np.promote_types(x.dtype, jnp.float32))
