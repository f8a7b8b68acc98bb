"""Residual networks for images, ResNet-18 by default, with GroupNorm.

He et al., Deep Residual Learning for Image Recognition, CVPR 2016. arXiv:1512.03385
Wu and He, Group Normalization, ECCV 2018. arXiv:1803.08494
Goyal et al., Accurate, Large Minibatch SGD: Training ImageNet in 1 Hour, 2017. arXiv:1706.02677
"""

from dataclasses import field
from functools import partial
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.linen.dtypes import promote_dtype
from flax.typing import Dtype

from jaxdist.models.image_checks import check_groups, check_images
from jaxdist.models.pooling import max_pool

Norm = Literal["group", "frozen_batch"]


class FrozenBatchNorm(nn.Module):
    """A scale and an offset for each channel: a BatchNorm whose running statistics are part of both.

    The statistics of a few examples are noisy, so pretrained models are often fine-tuned without them.

    Attributes:
      dtype: the dtype of the result; None: inferred.
      scale_init: initializer of the scales.
    """

    dtype: Dtype | None = None
    scale_init: Any = nn.initializers.ones

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """The scaled feature maps."""
        scale = self.param("scale", self.scale_init, x.shape[-1:])
        bias = self.param("bias", nn.initializers.zeros, x.shape[-1:])
        x, scale, bias = promote_dtype(x, scale, bias, dtype=self.dtype)
        each = (*[1] * (x.ndim - 1), -1)
        return x * scale.reshape(each) + bias.reshape(each)


def norm_of(name: Norm, *, groups: int, dtype: Dtype | None) -> Any:
    """The class of a norm with its arguments."""
    if name == "frozen_batch":
        return partial(FrozenBatchNorm, dtype=dtype)
    return partial(nn.GroupNorm, num_groups=groups, dtype=dtype)


class ResidualBlock(nn.Module):
    """Two or three convolutions with norms, added to their input.

    Input: [batch, height, width, any channels]. Output: [batch, height / stride, width / stride, channels].

    Attributes:
      channels: the channels of the output.
      stride: the stride of the 3x3 convolution that downsamples the image.
      bottleneck: 1x1, 3x3 and 1x1 convolutions, the first two with a quarter of the channels; otherwise two
        3x3 convolutions.
      groups: the number of channel groups in GroupNorm.
      dtype: the dtype of the computation.
      norm: that of `ResNet`.
    """

    channels: int
    stride: int
    bottleneck: bool
    groups: int
    dtype: Dtype | None
    norm: Norm = "group"

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """The block applied to a batch of feature maps."""
        conv = partial(nn.Conv, use_bias=False, dtype=self.dtype)
        norm = norm_of(self.norm, groups=self.groups, dtype=self.dtype)
        stride = (self.stride, self.stride)
        if self.bottleneck:
            y = nn.relu(norm()(conv(self.channels // 4, (1, 1))(x)))
            y = nn.relu(norm()(conv(self.channels // 4, (3, 3), stride, padding=1)(y)))
            y = conv(self.channels, (1, 1))(y)
        else:
            y = nn.relu(norm()(conv(self.channels, (3, 3), stride, padding=1)(x)))
            y = conv(self.channels, (3, 3), padding=1)(y)
        # Initially a block is the identity, so deep networks start as shallow ones (Goyal et al., 5.1).
        y = norm(scale_init=nn.initializers.zeros)(y)
        if x.shape != y.shape:
            x = norm()(conv(self.channels, (1, 1), stride)(x))
        return nn.relu(x + y)


class ResNet(nn.Module):
    """A convolution, stages of residual blocks, a mean over pixels, and a dense layer.

    Each stage after the first halves the sides of the image and doubles the channels. GroupNorm replaces
    BatchNorm for the reasons given in `ConvNet`: the model has no state other than its parameters, and each
    example is processed alone.

    Input: floating point, [batch, height, width, channels], any size.
    Output: logits, [batch, classes], in float32 or wider.

    Attributes:
      blocks: the number of blocks in each stage.
      bottleneck: whether blocks have three convolutions and four times the channels, as from ResNet-50 on.
      width: the channels of the first convolution; must be divisible by `groups`.
      classes: the number of logits.
      small_images: begin with a 3x3 convolution, for images of up to 64x64 pixels; otherwise with a 7x7
        convolution and a pooling that reduce the sides by 4.
      groups: the number of channel groups in GroupNorm.
      dtype: the dtype of the computation, for instance `jnp.bfloat16`; the parameters stay float32. None
        means inferred from parameters and input.
      norm: `"frozen_batch"` for pretrained models, see `FrozenBatchNorm`.

    Example:
      ResNet-18 has 11.7 million parameters and ResNet-50 25.6 million. `jax.eval_shape` allocates none.

      >>> import jax, jax.numpy as jnp
      >>> images = jnp.zeros((8, 224, 224, 3))
      >>> def shapes(model, images):
      ...     logits, params = jax.eval_shape(model.init_with_output, jax.random.key(0), images)
      ...     return logits.shape, sum(leaf.size for leaf in jax.tree.leaves(params))
      >>> shapes(ResNet(), images)
      ((8, 1000), 11689512)
      >>> shapes(ResNet(blocks=(3, 4, 6, 3), bottleneck=True), images)
      ((8, 1000), 25557032)
      >>> shapes(ResNet(classes=10, small_images=True), images[:, :32, :32])
      ((8, 10), 11173962)
    """

    blocks: tuple[int, ...] = (2, 2, 2, 2)
    bottleneck: bool = False
    width: int = 64
    classes: int = 1000
    small_images: bool = False
    groups: int = 32
    dtype: Dtype | None = None
    norm: Norm = field(default="group", kw_only=True)  # after those that Flax adds

    @nn.compact
    def __call__(self, x: jax.Array, *, stages: bool = False) -> Any:
        """The logits of a batch of images; with `stages` a list of the feature maps after each stage."""
        check_images("ResNet", x)
        if self.norm == "group":
            check_groups("ResNet", (self.width,), self.groups)
        conv = partial(nn.Conv, use_bias=False, dtype=self.dtype)
        if self.small_images:
            x = conv(self.width, (3, 3), padding=1)(x)
        else:
            x = conv(self.width, (7, 7), (2, 2), padding=3)(x)
        x = nn.relu(norm_of(self.norm, groups=self.groups, dtype=self.dtype)()(x))
        if not self.small_images:
            x = max_pool(x, 3, stride=2, padding=1)
        maps = []
        for stage, count in enumerate(self.blocks):
            channels = self.width * 2**stage * (4 if self.bottleneck else 1)
            for i in range(count):
                stride = 2 if stage and not i else 1
                block = ResidualBlock(
                    channels, stride, self.bottleneck, self.groups, self.dtype, self.norm
                )
                x = block(x)
            maps.append(x)
        if stages:
            return maps
        x = nn.Dense(self.classes, dtype=self.dtype)(x.mean(axis=(1, 2)))
        # The softmax of the loss needs float32.
        return x.astype(np.promote_types(x.dtype, jnp.float32))
