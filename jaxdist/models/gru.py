"""A bidirectional recurrent network for signals, with a dense layer over all its states.

Cho et al., Learning Phrase Representations using RNN Encoder-Decoder, EMNLP 2014. arXiv:1406.1078
Greydanus and Kobak, Scaling Down Deep Learning with MNIST-1D, ICML 2024. arXiv:2011.14439
"""

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.linen.dtypes import promote_dtype
from flax.typing import Dtype

from jaxdist.errors import Refused


class GRU(nn.Module):
    """Gated recurrent units that read a signal forwards and backwards.

    With the input x, the state h, the gates r (reset) and z (update), and * elementwise:

        r, z = sigmoid(x W + h U + b),  n = tanh(x V + c + r * (h T + d)),  h <- (1 - z) * n + z * h

    Input: floating point, [batch, length].
    Output: logits, [batch, classes], in float32 or wider.

    Attributes:
      hidden: the size of the state of each direction.
      classes: the number of logits.
      dtype: the dtype of the computation, for instance `jnp.bfloat16`; the parameters stay float32. None
        means inferred from parameters and input.

    Example:
      5,110 parameters for 40 samples: 3 * 6 + 3 * 6 * 6 + 4 * 6 for each direction, and 2 * 6 * 40 * 10 + 10
      for the dense layer.

      >>> import jax, jax.numpy as jnp
      >>> signals = jnp.zeros((32, 40))
      >>> logits, params = jax.eval_shape(GRU().init_with_output, jax.random.key(0), signals)
      >>> logits.shape
      (32, 10)
      >>> sum(leaf.size for leaf in jax.tree.leaves(params))
      5110
    """

    hidden: int = 6
    classes: int = 10
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """The logits of a batch of signals."""
        if x.ndim != 2 or not jnp.issubdtype(x.dtype, jnp.floating):
            raise Refused(
                f"GRU got an input of shape {x.shape} and type {x.dtype}: expected floating point "
                "[batch, length]; write signals.astype(jnp.float32)"
            )
        size = self.hidden
        shapes = {
            "input": (2, 1, 3 * size),
            "recurrent": (2, size, 3 * size),
            "bias": (2, 1, 3 * size),
            "candidate_bias": (2, 1, size),
        }
        weights = {name: self.param(name, _uniform, shape, size) for name, shape in shapes.items()}
        x, *arrays = promote_dtype(x, *weights.values(), dtype=self.dtype)
        states = _scan(x, **dict(zip(weights, arrays, strict=True)))
        x = nn.Dense(self.classes, dtype=self.dtype)(states)
        # The softmax of the loss needs float32.
        return x.astype(np.promote_types(x.dtype, jnp.float32))


def _uniform(key: jax.Array, shape: tuple[int, ...], size: int) -> jax.Array:
    """Uniform between -1 / sqrt(size) and 1 / sqrt(size)."""
    return jax.random.uniform(key, shape, jnp.float32, -(size**-0.5), size**-0.5)


def _scan(
    x: jax.Array,
    *,
    input: jax.Array,
    recurrent: jax.Array,
    bias: jax.Array,
    candidate_bias: jax.Array,
) -> jax.Array:
    """The states at all positions, [batch, length * 2 * size]; both directions run in one scan."""
    size = recurrent.shape[1]
    both = jnp.stack([x.T, x.T[::-1]], axis=1)[..., None]  # [length, 2, batch, 1]
    driven = both * input[None] + bias[None]

    def step(state, driven):
        # [2, batch, 3 * size]
        recalled = jnp.einsum("dbi,dij->dbj", state, recurrent)
        gates = nn.sigmoid(driven[..., : 2 * size] + recalled[..., : 2 * size])
        reset, update = jnp.split(gates, 2, axis=-1)
        recalled = recalled[..., 2 * size :] + candidate_bias
        candidate = jnp.tanh(driven[..., 2 * size :] + reset * recalled)
        state = (1 - update) * candidate + update * state
        return state, state

    # The zeros depend on x, so that they vary over workers as the states do.
    start = jnp.zeros_like(driven[0, ..., :size])
    _, states = jax.lax.scan(step, start, driven)
    states = jnp.concatenate([states[:, 0], states[::-1, 1]], axis=-1)
    return states.transpose(1, 0, 2).reshape(x.shape[0], -1)
