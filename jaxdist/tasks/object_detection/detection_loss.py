"""The loss of a detector: a focal loss for the centers of boxes, and a GIoU loss for their edges.

Zhou et al., Objects as Points, 2019. arXiv:1904.07850
Liu et al., Training-Time-Friendly Network for Real-Time Object Detection, AAAI 2020. arXiv:1909.00700
Rezatofighi et al., Generalized Intersection over Union, CVPR 2019. arXiv:1902.09630
"""

from collections.abc import Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.tasks.object_detection.detector import Maps, centers

# The relative size of the region around a center that regresses the box (Liu et al., 3.2), and the weight of
# the box loss.
REACH, SIDES = 0.54, 5.0
# The Gaussian around a center is cut to 0 at this distance, in standard deviations.
EDGE = 3.0


class Targets(NamedTuple):
    """The training targets for the output maps of one image.

    Attributes:
      heat: [classes, height, width]: 1 at the center of each box, a Gaussian around it, and 0 elsewhere.
      counted: [height, width]: 0 in crowds, where nobody has marked single objects.
      box: [height, width, 4]: the box that a cell belongs to.
      weight: [height, width]: the weight of each cell in the box loss. It sums to 1 over a box.
    """

    heat: jax.Array
    counted: jax.Array
    box: jax.Array
    weight: jax.Array


def targets(
    box: jax.Array, label: jax.Array, crowd: jax.Array, *, height: int, width: int, classes: int
) -> Targets:
    """The targets of an image, from its boxes.

    Args:
      box: [boxes, 4]: left, upper, right and lower side, from 0 to 1.
      label: int32 [boxes]; -1 where there is no box.
      crowd: bool [boxes]: whether a box has many objects that were not marked one by one.
      height: the height of the maps.
      width: the width of the maps.
      classes: the number of classes.
    """
    shape = (-1, 1, 1)
    cells = jnp.array([width, height, width, height], box.dtype)[None]
    left, upper, right, lower = (x.reshape(shape) for x in (box * cells).T)
    x, y = (places[None] for places in centers(height, width, box.dtype))
    x, y = x * width, y * height
    single = ((label >= 0) & ~crowd).reshape(shape)
    # The Gaussian is 1 in the middle of a cell, so that each box has a cell which is its center.
    middle = [jnp.floor((low + high) / 2) + 0.5 for low, high in ((left, right), (upper, lower))]
    spread = [
        jnp.maximum(REACH / 6 * (high - low), 0.3) for low, high in ((left, right), (upper, lower))
    ]
    distance = ((x - middle[0]) / spread[0]) ** 2 + ((y - middle[1]) / spread[1]) ** 2
    bells = jnp.where(single & (distance < EDGE**2), jnp.exp(-distance / 2), 0)
    # The row after the last class absorbs padding and crowds.
    rows = jnp.where(single[:, 0, 0], label, classes)
    heat = jnp.zeros((classes + 1, height, width), box.dtype).at[rows].max(bells)[:classes]
    inside = (x > left) & (x < right) & (y > upper) & (y < lower)
    counted = ~jnp.any(inside & crowd.reshape(shape) & (label >= 0).reshape(shape), 0)
    owner = jnp.argmax(bells, 0)
    share = jnp.where(jnp.arange(len(label)).reshape(shape) == owner[None], bells, 0)
    share = share / jnp.maximum(share.sum((1, 2), keepdims=True), 1e-6)
    return Targets(heat, counted | (heat.max(0) == 1), box[owner], share.sum(0))


def detection_loss(
    maps: Maps, batch: Mapping[str, jax.Array], boxes: float | None = None
) -> tuple[jax.Array, jax.Array]:
    """Returns the center loss and the weighted box loss, each averaged over boxes.

    The center loss is the focal loss of Zhou et al. The box loss is 1 minus the generalized IoU.

    Args:
      maps: the output of the model.
      batch: `box` [examples, boxes, 4], `label` and `crowd` [examples, boxes], see `targets`.
      boxes: the mean number of boxes of an image in the whole data set. None counts those of this batch,
        which gives a box more weight where a worker has few.
    """
    _, height, width, classes = maps.heat.shape

    def of_picture(box: jax.Array, label: jax.Array, crowd: jax.Array) -> Targets:
        return targets(box, label, crowd, height=height, width=width, classes=classes)

    wanted = jax.vmap(of_picture)(batch["box"], batch["label"], batch["crowd"])
    single = (batch["label"] >= 0) & ~batch["crowd"]
    present = jnp.maximum(single.sum(dtype=maps.heat.dtype), 1)
    count = present if boxes is None else boxes * len(single)
    heat = wanted.heat.transpose(0, 2, 3, 1)
    chance = jax.nn.sigmoid(maps.heat)
    hit = (1 - chance) ** 2 * jax.nn.log_sigmoid(maps.heat)
    miss = (1 - heat) ** 4 * chance**2 * jax.nn.log_sigmoid(-maps.heat)
    each = jnp.where(heat == 1, hit, miss)
    centers_loss = -jnp.sum(jnp.where(wanted.counted[..., None], each, 0)) / count
    sides_loss = jnp.sum(wanted.weight * (1 - generalized_iou(maps.boxes, wanted.box))) / count
    return centers_loss, SIDES * sides_loss


def generalized_iou(first: jax.Array, second: jax.Array) -> jax.Array:
    """The generalized intersection over union of boxes [..., 4], from -1 to 1.

    Example:
      Half of each box is in the other. Apart, it says how far they are from each other.

      >>> boxes = jnp.array([[0.0, 0, 2, 1], [1, 0, 3, 1], [3, 0, 5, 1]])
      >>> [round(generalized_iou(boxes[0], boxes[i]).item(), 3) for i in range(3)]
      [1.0, 0.333, -0.2]
    """

    def area(box: jax.Array) -> jax.Array:
        return jnp.maximum(box[..., 2] - box[..., 0], 0) * jnp.maximum(box[..., 3] - box[..., 1], 0)

    low, high = jnp.maximum(first, second), jnp.minimum(first, second)
    both = area(jnp.concatenate([low[..., :2], high[..., 2:]], -1))
    around = area(jnp.concatenate([high[..., :2], low[..., 2:]], -1))
    union = area(first) + area(second) - both
    # Boxes that were padded have no area.
    tiny = jnp.finfo(first.dtype).tiny ** 0.5
    return both / jnp.maximum(union, tiny) - (around - union) / jnp.maximum(around, tiny)


def mirrored(batch: Mapping[str, jax.Array], key: jax.Array) -> dict[str, jax.Array]:
    """Flips each image of a batch horizontally with probability 0.5, together with its boxes."""
    image, box = batch["image"], batch["box"]
    chosen = jax.random.bernoulli(key, shape=(len(image),)).reshape(-1, 1, 1)
    flipped = jnp.stack([1 - box[..., 2], box[..., 1], 1 - box[..., 0], box[..., 3]], -1)
    return {
        **batch,
        "image": jnp.where(chosen[..., None], image[:, :, ::-1], image),
        "box": jnp.where(chosen, flipped, box),
    }
