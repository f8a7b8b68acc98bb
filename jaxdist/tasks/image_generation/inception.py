"""GoogLeNet: convolutions of several sizes side by side, with GroupNorm.

Szegedy et al., Going Deeper with Convolutions, CVPR 2015. arXiv:1409.4842
Wu and He, Group Normalization, ECCV 2018. arXiv:1803.08494
"""

from itertools import chain
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.typing import Dtype

from jaxdist.models.image_checks import check_groups, check_images
from jaxdist.models.pooling import max_pool


class Branches(NamedTuple):
    """The channels of an inception module, in the order of table 1 of the paper.

    Attributes:
      direct: the channels of the 1x1 convolution.
      reduce_3x3: the channels of the 1x1 convolution before the 3x3 one.
      conv_3x3: the channels of the 3x3 convolution.
      reduce_5x5: the channels of the 1x1 convolution before the 5x5 one.
      conv_5x5: the channels of the 5x5 convolution.
      pooled: the channels of the 1x1 convolution after a 3x3 pooling.
    """

    direct: int
    reduce_3x3: int
    conv_3x3: int
    reduce_5x5: int
    conv_5x5: int
    pooled: int


GOOGLENET = (
    (Branches(64, 96, 128, 16, 32, 32), Branches(128, 128, 192, 32, 96, 64)),
    (
        Branches(192, 96, 208, 16, 48, 64),
        Branches(160, 112, 224, 24, 64, 64),
        Branches(128, 128, 256, 24, 64, 64),
        Branches(112, 144, 288, 32, 64, 64),
        Branches(256, 160, 320, 32, 128, 128),
    ),
    (Branches(256, 160, 320, 32, 128, 128), Branches(384, 192, 384, 48, 128, 128)),
)


class Inception(nn.Module):
    """A stem of convolutions, stages of inception modules, a mean over pixels, and a dense layer.

    A module concatenates the channels of four branches. A 3x3 pooling between two stages halves the sides of
    the image. GroupNorm after each convolution replaces the local response normalization and the two
    auxiliary classifiers of the paper.

    Input: floating point, [batch, height, width, channels], any size.
    Output: logits, [batch, classes], in float32 or wider.

    Attributes:
      stages: the modules of each stage, as `Branches` or tuples of six numbers.
      stem: the channels of the three convolutions of the stem; with `small_images` only the first is used.
      classes: the number of logits.
      small_images: begin with one 3x3 convolution, for images of up to 64x64 pixels; otherwise with a stem
        that reduces the sides by 8.
      groups: the number of channel groups in GroupNorm; must divide every number of channels.
      dtype: the dtype of the computation, for instance `jnp.bfloat16`; the parameters stay float32. None
        means inferred from parameters and input.

    Example:
      GoogLeNet has seven million parameters. `jax.eval_shape` does not allocate them.

      >>> import jax, jax.numpy as jnp
      >>> images = jnp.zeros((8, 224, 224, 3))
      >>> init = Inception().init_with_output
      >>> logits, params = jax.eval_shape(init, jax.random.key(0), images)
      >>> logits.shape
      (8, 1000)
      >>> sum(leaf.size for leaf in jax.tree.leaves(params))
      7005832
    """

    stages: tuple[tuple[tuple[int, int, int, int, int, int], ...], ...] = GOOGLENET
    stem: tuple[int, int, int] = (64, 64, 192)
    classes: int = 1000
    small_images: bool = False
    groups: int = 8
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """The logits of a batch of images."""
        check_images("Inception", x)
        modules = chain.from_iterable(self.stages)
        check_groups("Inception", (*self.stem, *chain.from_iterable(modules)), self.groups)
        if self.small_images:
            x = self._conv(x, self.stem[0], 3)
        else:
            x = max_pool(self._conv(x, self.stem[0], 7, stride=2), 3, stride=2, padding=1)
            x = self._conv(self._conv(x, self.stem[1], 1), self.stem[2], 3)
            x = max_pool(x, 3, stride=2, padding=1)
        for i, stage in enumerate(self.stages):
            x = max_pool(x, 3, stride=2, padding=1) if i else x
            for module in stage:
                x = self._module(x, Branches(*module))
        x = nn.Dense(self.classes, dtype=self.dtype)(x.mean(axis=(1, 2)))
        # The softmax of the loss needs float32.
        return x.astype(np.promote_types(x.dtype, jnp.float32))

    def _module(self, x: jax.Array, channels: Branches) -> jax.Array:
        branches = (
            self._conv(x, channels.direct, 1),
            self._conv(self._conv(x, channels.reduce_3x3, 1), channels.conv_3x3, 3),
            self._conv(self._conv(x, channels.reduce_5x5, 1), channels.conv_5x5, 5),
            self._conv(max_pool(x, 3, stride=1, padding=1), channels.pooled, 1),
        )
        return jnp.concatenate(branches, axis=-1)

    def _conv(self, x: jax.Array, channels: int, size: int, *, stride: int = 1) -> jax.Array:
        """Convolution, GroupNorm and ReLU."""
        x = nn.Conv(
            channels,
            (size, size),
            (stride, stride),
            padding=size // 2,
            use_bias=False,
            dtype=self.dtype,
        )(x)
        return nn.relu(nn.GroupNorm(num_groups=self.groups, dtype=self.dtype)(x))
