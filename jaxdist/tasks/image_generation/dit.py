"""A transformer from images to images, for diffusion models.

Peebles and Xie, Scalable Diffusion Models with Transformers, ICCV 2023. arXiv:2212.09748
"""

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.typing import Dtype

from jaxdist.errors import Refused
from jaxdist.models.gpt import Block
from jaxdist.models.image_checks import check_images
from jaxdist.models.vit import patches


class DiT(nn.Module):
    """Cuts images into patches, applies the blocks of a `ViT` to them, and puts images together again.

    The time is an embedding that is added to every patch; the paper scales the norms by it too.

    Input: floating point images, [batch, height, width, channels], both sides divisible by `patch`, and a
    time from 0 to 1 for each, [batch].
    Output: images of the same shape, in float32 or wider. Before training they are 0.

    Attributes:
      patch: the side of a patch in pixels.
      layers: the number of blocks.
      heads: the number of attention heads; must divide `width`.
      width: the size of the vector of a patch. The MLPs are four times as wide.
      dtype: the dtype of the computation, for instance `jnp.bfloat16`; the parameters stay float32. None
        means inferred from parameters and input.

    Example:
      >>> import jax, jax.numpy as jnp
      >>> images, times = jnp.zeros((8, 32, 32, 3)), jnp.zeros(8)
      >>> made, params = jax.eval_shape(DiT(4).init_with_output, jax.random.key(0), images, times)
      >>> made.shape, sum(leaf.size for leaf in jax.tree.leaves(params))
      ((8, 32, 32, 3), 369840)
    """

    patch: int = 2
    layers: int = 3
    heads: int = 4
    width: int = 96
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, x: jax.Array, time: jax.Array) -> jax.Array:
        """The images for a batch of images and times."""
        if self.heads < 1 or self.width % self.heads or self.width % 2:
            raise Refused(
                f"DiT has width={self.width} and heads={self.heads}: expected an even width that is a "
                f"multiple of the heads; write width={32 * max(self.heads, 1)}"
            )
        check_images("DiT", x, factor=self.patch)
        shape = x.shape
        x = nn.Dense(self.width, dtype=self.dtype, name="patch_embedding")(patches(x, self.patch))
        places = self.param("position_embedding", nn.initializers.normal(0.02), (1, *x.shape[1:]))
        moment = nn.Dense(self.width, dtype=self.dtype, name="time")(
            time_embedding(time, self.width)
        )
        moment = nn.Dense(self.width, dtype=self.dtype, name="time_out")(nn.silu(moment))
        x = x + places.astype(x.dtype) + moment[:, None].astype(x.dtype)
        blocks = nn.scan(
            Block, variable_axes={"params": 0}, split_rngs={"params": True}, length=self.layers
        )
        made = blocks(self.heads, self.layers, self.dtype, None, causal=False, name="blocks")
        x, _ = made(x, None)
        x = nn.LayerNorm(epsilon=1e-6, dtype=self.dtype, name="final_norm")(x)
        pixels = self.patch**2 * shape[3]
        x = nn.Dense(pixels, dtype=self.dtype, kernel_init=nn.initializers.zeros, name="pixels")(x)
        x = x.astype(np.promote_types(x.dtype, jnp.float32))
        return unpatchify(x, shape)


def time_embedding(time: jax.Array, size: int) -> jax.Array:
    """Sinusoidal embeddings of times from 0 to 1, [batch, size]. The fastest covers 100 radians."""
    rates = np.float32(100) ** np.linspace(0, 1, size // 2, dtype=np.float32)
    angles = time[:, None] * rates[None].astype(time.dtype)
    return jnp.concatenate([jnp.sin(angles), jnp.cos(angles)], axis=1)


def unpatchify(cut: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Reassembles images of this shape from their patches: the inverse of `jaxdist.models.vit.patches`.

    Example:
      >>> images = jnp.arange(16).reshape(1, 4, 4, 1)
      >>> bool((unpatchify(patches(images, 2), images.shape) == images).all())
      True
    """
    batch, height, width, channels = shape
    side = int((cut.shape[2] // channels) ** 0.5)
    cut = cut.reshape(batch, height // side, width // side, side, side, channels)
    return cut.swapaxes(2, 3).reshape(shape)
