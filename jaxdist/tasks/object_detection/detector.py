"""A single-stage detector without anchors: a heat map of centers for each class, and the sides of a box.

Zhou et al., Objects as Points, 2019. arXiv:1904.07850
Lin et al., Feature Pyramid Networks for Object Detection, CVPR 2017. arXiv:1612.03144
Tian et al., FCOS: Fully Convolutional One-Stage Object Detection, ICCV 2019. arXiv:1904.01355
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.typing import Dtype

from jaxdist.models.image_checks import check_groups, check_images
from jaxdist.models.pooling import max_pool
from jaxdist.models.resnet import ResNet

# The initial probability of a center, since almost every cell has none (Lin et al., Focal Loss, 4.1).
PRIOR = 0.01
# The initial distance from a center to the sides of its box, as a fraction of the image.
DISTANCE = 1 / 8


class Maps(NamedTuple):
    """The model's output for each cell of an image."""

    heat: jax.Array
    """[batch, height, width, classes]: the log-odds that a box of the class has its centre here."""
    boxes: jax.Array
    """[batch, height, width, 4]: its left, upper, right and lower side, as parts of the picture."""


class Boxes(NamedTuple):
    """The boxes that were found in images, the most certain first."""

    box: jax.Array
    """[batch, boxes, 4]: left, upper, right and lower side, from 0 to 1."""
    score: jax.Array
    """[batch, boxes], from 0 to 1."""
    label: jax.Array
    """int32 [batch, boxes]."""


class Detector(nn.Module):
    """A `ResNet` backbone, a top-down path to its finest feature maps, and two heads for centers and boxes.

    A cell has a quarter of the image's resolution. The coarser maps of the ResNet are enlarged and added to
    the finer ones, so that a cell sees large objects too (Lin et al.).

    Input: floating point, [batch, height, width, channels], with sides divisible by 4 * 2 ** (stages - 1): by
    32 for a ResNet-18, by 16 for the default.
    Output: `Maps`, in float32 or wider.

    Attributes:
      backbone: a `ResNet` whose dense layer is not used. The default is a small one, for a CPU.
      classes: the number of classes.
      width: the channels of the top-down path; must be divisible by `groups`.
      groups: the number of channel groups in GroupNorm.
      dtype: the dtype of the computation; the parameters stay float32. None means inferred.

    Example:
      >>> model = Detector(classes=10)
      >>> maps, params = jax.eval_shape(
      ...     model.init_with_output, jax.random.key(0), jnp.zeros((2, 96, 96, 1))
      ... )
      >>> maps.heat.shape, maps.boxes.shape, sum(x.size for x in jax.tree.leaves(params))
      ((2, 24, 24, 10), (2, 24, 24, 4), 328654)
    """

    backbone: Any = ResNet(blocks=(1, 1, 1), width=32, groups=8)
    classes: int = 10
    width: int = 32
    groups: int = 8
    dtype: Dtype | None = None

    @nn.compact
    def __call__(self, x: jax.Array) -> Maps:
        """The maps of a batch of images."""
        check_images("Detector", x, factor=4 * 2 ** (len(self.backbone.blocks) - 1))
        check_groups("Detector", (self.width,), self.groups)
        merged = None
        for features in reversed(self.backbone(x, stages=True)):
            lateral = nn.Conv(self.width, (1, 1), dtype=self.dtype)(features)
            merged = lateral if merged is None else lateral + doubled(merged)
        y = nn.Conv(self.width, (3, 3), use_bias=False, dtype=self.dtype)(merged)
        y = nn.relu(nn.GroupNorm(num_groups=self.groups, dtype=self.dtype)(y))
        bias = nn.initializers.constant(-math.log(1 / PRIOR - 1))
        heat = nn.Conv(self.classes, (3, 3), dtype=self.dtype, bias_init=bias)(y)
        sides = nn.Conv(4, (3, 3), dtype=self.dtype)(y)
        wide = np.promote_types(heat.dtype, jnp.float32)
        return Maps(heat.astype(wide), boxes_of(sides.astype(wide)))


def doubled(x: jax.Array) -> jax.Array:
    """Upsamples feature maps by a factor of 2, with nearest-neighbor interpolation."""
    batch, height, width, channels = x.shape
    fine = jnp.broadcast_to(x[:, :, None, :, None], (batch, height, 2, width, 2, channels))
    return fine.reshape(batch, 2 * height, 2 * width, channels)


def boxes_of(sides: jax.Array) -> jax.Array:
    """Boxes from the logarithms of the distances between the center of each cell and the four sides."""
    x, y = centers(sides.shape[1], sides.shape[2], sides.dtype)
    middle = jnp.stack([x, y, x, y], -1)[None]
    signs = np.array([-1, -1, 1, 1], sides.dtype).reshape(1, 1, 1, 4)
    # No side is further away than the image is wide, so that an early step cannot overflow.
    return middle + signs * DISTANCE * jnp.exp(jnp.minimum(sides, math.log(1 / DISTANCE)))


def centers(height: int, width: int, dtype: Any) -> tuple[jax.Array, jax.Array]:
    """Horizontal and vertical position of the center of each cell, [height, width], from 0 to 1."""
    x = (jnp.arange(width, dtype=dtype) + 0.5) / width
    y = (jnp.arange(height, dtype=dtype) + 0.5) / height
    return jnp.broadcast_to(x[None], (height, width)), jnp.broadcast_to(y[:, None], (height, width))


def found_boxes(maps: Maps, *, most: int = 100) -> Boxes:
    """The boxes at the peaks of the heat maps: cells that are as high as all of their eight neighbors.

    Each peak stands for one object, so no non-maximum suppression is needed (Zhou et al.).

    Args:
      maps: the output of the model.
      most: the number of boxes for each image; with fewer peaks the last ones have the score 0.

    Example:
      >>> heat = jnp.full((1, 4, 4, 2), -9.0).at[0, 1, 2, 1].set(2.0)
      >>> found = found_boxes(Maps(heat, boxes_of(jnp.zeros((1, 4, 4, 4)))), most=3)
      >>> found.label[0, 0].item(), round(found.score[0, 0].item(), 2), found.box[0, 0].tolist()
      (1, 0.88, [0.5, 0.25, 0.75, 0.5])
    """
    batch, height, width, classes = maps.heat.shape
    peaks = maps.heat >= max_pool(maps.heat, 3, stride=1, padding=1)
    scores = jnp.where(peaks, jax.nn.sigmoid(maps.heat), 0).reshape(batch, -1)
    best, places = jax.lax.top_k(scores, min(most, scores.shape[1]))
    boxes = maps.boxes.reshape(batch, height * width, 4)
    boxes = jnp.take_along_axis(boxes, (places // classes)[..., None], 1)
    return Boxes(jnp.clip(boxes, 0, 1), best, places % classes)
