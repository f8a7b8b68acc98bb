"""The generator and the discriminator of a GAN for images.

Without norms, as in Huang et al., The GAN is dead; long live the GAN! A Modern Baseline GAN, NeurIPS 2024.
arXiv:2501.05441
"""

from functools import partial

import jax
import jax.numpy as jnp
from flax import linen as nn
from flax.typing import Dtype

from jaxdist.models.image_checks import check_images

SMALLEST = 8  # Images up to this size get no convolutions.
SLOPE = 0.2

_activate = partial(nn.leaky_relu, negative_slope=SLOPE)
# The variance of the values stays the same from layer to layer.
_initial = nn.initializers.variance_scaling(2 / (1 + SLOPE**2), "fan_in", "normal")


def halvings(side: int) -> int:
    """How many times a side is halved until it is odd or at most `SMALLEST`.

    >>> halvings(8), halvings(64), halvings(48), halvings(17)
    (0, 3, 3, 0)
    """
    count = 0
    while side > SMALLEST and side % 2 == 0:
        side, count = side // 2, count + 1
    return count


class ImageGenerator(nn.Module):
    """A GAN generator: dense layers make a small image from noise, and convolutions double its size.

    Input: normal noise, [batch, numbers].
    Output: images from -1 to 1, [batch, side, side, channels].

    Attributes:
      side: the side length of the images in pixels.
      channels: the number of channels of the images.
      width: the width of the dense layers; the convolutions have a quarter as many channels.
      dtype: the dtype of the computation; the parameters stay float32. None means inferred.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> noise = jnp.zeros((4, 64))
      >>> jax.eval_shape(ImageGenerator(32, 3).init_with_output, jax.random.key(0), noise)[0].shape
      (4, 32, 32, 3)
    """

    side: int = 8
    channels: int = 1
    width: int = 256
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, noise: jax.Array) -> jax.Array:
        """The images for a batch of noise."""
        dense = partial(nn.Dense, dtype=self.dtype, kernel_init=_initial)
        doublings = halvings(self.side)
        small, features = self.side >> doublings, max(self.width // 4, 1)
        x = noise
        for i in range(2):
            x = _activate(dense(self.width, name=f"dense_{i}")(x))
        x = dense(small * small * (features if doublings else self.channels), name="small")(x)
        x = x.reshape(noise.shape[0], small, small, -1)
        for i in range(doublings):
            x = _activate(x).repeat(2, axis=1).repeat(2, axis=2)
            last = i == doublings - 1
            x = nn.Conv(
                self.channels if last else features,
                (3, 3),
                dtype=self.dtype,
                kernel_init=_initial,
                name=f"conv_{i}",
            )(x)
        return jnp.tanh(x.astype(jnp.promote_types(x.dtype, jnp.float32)))


class Critic(nn.Module):
    """A GAN critic that scores how real images look: convolutions halve them, and dense layers follow.

    Input: floating point images, [batch, height, width, channels].
    Output: a number for each, [batch], in float32 or wider; only differences between images count.

    Attributes:
      width: the width of the dense layers; the convolutions have a quarter as many channels.
      dtype: the dtype of the computation; the parameters stay float32. None means inferred.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> images = jnp.zeros((4, 32, 32, 3))
      >>> jax.eval_shape(Critic().init_with_output, jax.random.key(0), images)[0].shape
      (4,)
    """

    width: int = 256
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """The values for a batch of images."""
        check_images("Critic", x)
        dense = partial(nn.Dense, dtype=self.dtype, kernel_init=_initial)
        for i in range(halvings(x.shape[1])):
            x = nn.Conv(
                max(self.width // 4, 1),
                (3, 3),
                dtype=self.dtype,
                kernel_init=_initial,
                name=f"conv_{i}",
            )(x)
            x = nn.avg_pool(_activate(x), (2, 2), strides=(2, 2))
        x = x.reshape(x.shape[0], -1)
        for i in range(2):
            x = _activate(dense(self.width, name=f"dense_{i}")(x))
        x = dense(1, name="value")(x)[:, 0]
        return x.astype(jnp.promote_types(x.dtype, jnp.float32))
