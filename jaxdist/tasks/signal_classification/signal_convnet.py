"""A small convolutional network for signals, three strided convolutions of 25 channels by default.

LeCun et al., Gradient-based learning applied to document recognition, Proc. IEEE, 1998.
Greydanus and Kobak, Scaling Down Deep Learning with MNIST-1D, ICML 2024. arXiv:2011.14439
"""

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.typing import Dtype

from jaxdist.errors import Refused


class SignalConvNet(nn.Module):
    """Convolutions with stride 2 and ReLU, and a dense layer over all positions and channels.

    Each convolution is one matrix product over overlapping windows. XLA runs this faster on CPUs than its
    own convolution, most of all inside a scan.

    Input: floating point, [batch, length].
    Output: logits, [batch, classes], in float32 or wider.

    Attributes:
      features: the channels of each convolution.
      widths: the window of each convolution, in samples.
      classes: the number of logits.
      dtype: the dtype of the computation, for instance `jnp.bfloat16`; the parameters stay float32. None
        means inferred from parameters and input.

    Example:
      5,210 parameters for 40 samples: 5 * 25 + 25, twice 3 * 25 * 25 + 25, and 5 * 25 * 10 + 10 for the five
      remaining positions.

      >>> import jax, jax.numpy as jnp
      >>> signals = jnp.zeros((32, 40))
      >>> init = SignalConvNet().init_with_output
      >>> logits, params = jax.eval_shape(init, jax.random.key(0), signals)
      >>> logits.shape
      (32, 10)
      >>> sum(leaf.size for leaf in jax.tree.leaves(params))
      5210
    """

    features: tuple[int, ...] = (25, 25, 25)
    widths: tuple[int, ...] = (5, 3, 3)
    classes: int = 10
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """The logits of a batch of signals."""
        if x.ndim != 2 or not jnp.issubdtype(x.dtype, jnp.floating):
            raise Refused(
                f"SignalConvNet got an input of shape {x.shape} and type {x.dtype}: expected floating point "
                "[batch, length]; write signals.astype(jnp.float32)"
            )
        x = x[..., None]
        for channels, width in zip(self.features, self.widths, strict=True):
            x = nn.relu(nn.Dense(channels, dtype=self.dtype)(windows(x, width)))
        x = nn.Dense(self.classes, dtype=self.dtype)(x.reshape(x.shape[0], -1))
        # The softmax of the loss needs float32.
        return x.astype(np.promote_types(x.dtype, jnp.float32))


def windows(x: jax.Array, width: int) -> jax.Array:
    """Every second window of a signal that is padded with one zero at each end.

    Args:
      x: [batch, length, channels].
      width: the number of samples in a window.

    Returns:
      [batch, (length + 2 - width) // 2 + 1, width * channels].

    Example:
      >>> windows(jnp.arange(1.0, 7)[None, :, None], 3)[0].tolist()
      [[0.0, 1.0, 2.0], [2.0, 3.0, 4.0], [4.0, 5.0, 6.0]]
    """
    x = jnp.pad(x, ((0, 0), (1, 1), (0, 0)))
    last = x.shape[1] - width
    return jnp.concatenate([x[:, i : i + last + 1 : 2] for i in range(width)], axis=-1)
