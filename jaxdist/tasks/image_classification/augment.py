"""Data augmentation: random changes of training images that keep their label, applied on the device.

Krizhevsky et al., ImageNet Classification with Deep Convolutional Neural Networks, NeurIPS 2012.
He et al., Deep Residual Learning for Image Recognition, CVPR 2016. arXiv:1512.03385
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jaxdist.errors import Refused
from jaxdist.utils.arguments import is_count

__all__ = ["flip", "shift"]

Augmentation = Callable[[jax.Array, jax.Array], jax.Array]


def flip(images: jax.Array, key: jax.Array) -> jax.Array:
    """Mirrors each image left to right with probability one half.

    Do not use it for digits and letters, which change or lose their meaning when mirrored.

    Args:
      images: [examples, height, width, channels].
      key: a random key.

    Example:
      >>> images = jnp.broadcast_to(jnp.arange(3).reshape(1, 1, 3, 1), (4, 1, 3, 1))
      >>> flip(images, jax.random.key(0))[:, 0, :, 0].tolist()
      [[0, 1, 2], [0, 1, 2], [2, 1, 0], [2, 1, 0]]
    """
    mirrored = jax.random.bernoulli(key, shape=(images.shape[0], 1, 1, 1))
    return jnp.where(mirrored, images[:, :, ::-1], images)


def shift(pixels: int) -> Augmentation:
    """Moves each image by up to `pixels` in both directions; the border becomes zero.

    This is the same as padding an image with zeros and cropping it at random to its former size. He et al.
    use 4 pixels for CIFAR-10.

    Returns:
      A function of images [examples, height, width, channels] and a random key, like `flip`.

    Raises:
      Refused: `pixels` is not positive.

    Example:
      >>> images = jnp.arange(1, 10).reshape(1, 3, 3, 1)
      >>> shift(1)(images, jax.random.key(3))[0, :, :, 0].tolist()
      [[0, 0, 0], [1, 2, 3], [4, 5, 6]]
    """
    if not is_count(pixels):
        raise Refused(f"pixels={pixels!r}: expected one or more; write shift(4)")
    pixels = int(pixels)

    def shifted(images: jax.Array, key: jax.Array) -> jax.Array:
        sides = ((pixels, pixels), (pixels, pixels), (0, 0))
        corners = jax.random.randint(key, (images.shape[0], 2), 0, 2 * pixels + 1)

        def cropped(image: jax.Array, corner: jax.Array) -> jax.Array:
            start = (corner[0], corner[1], jnp.zeros_like(corner[0]))
            return jax.lax.dynamic_slice(jnp.pad(image, sides), start, image.shape)

        return jax.vmap(cropped)(images, corners)

    return shifted
