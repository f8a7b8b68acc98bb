"""Pretrained models of images, with a new last layer for other classes."""

import os
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist import models
from jaxdist.errors import Refused
from jaxdist.type_aliases import Params

# The last layer of each family in `models.load_pretrained`.
HEADS = {models.ResNet: "Dense_0", models.ViT: "logits"}
# Mean and standard deviation of red, green and blue in ImageNet.
IMAGENET = ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))


class PretrainedClassifier(NamedTuple):
    """A pretrained model with a new head for other classes.

    Attributes:
      model: the Flax module, from images to logits.
      params: its parameters. Those of the last layer are zero, so that all classes start equally likely.
      mean: the mean of each channel in its pretraining images, from 0 to 1.
      std: the standard deviations.
      body: the names of the parameter subtrees before the last layer.
    """

    model: Any
    params: Params
    mean: tuple[float, ...]
    std: tuple[float, ...]
    body: tuple[str, ...]


def pretrained_classifier(
    name: str | os.PathLike[str], *, classes: int, side: int
) -> PretrainedClassifier:
    """Loads a pretrained model of images, and gives it a last layer for some classes.

    Args:
      name: see `jd.models.load_pretrained`.
      classes: the number of classes.
      side: the side of the images in pixels.

    Raises:
      Refused: there is no such model, it is a language model, or it takes images of another size.
    """
    loaded = models.load_pretrained(name)
    head = HEADS.get(type(loaded.model))
    if head is None:
        raise Refused(f"{name} is a text model: write for example timm/resnet18.a1_in1k")
    model: Any = loaded.model.clone(classes=classes)
    images = jax.ShapeDtypeStruct((1, side, side, 3), jnp.float32)
    shapes = jax.eval_shape(model.init, jax.random.key(0), images)["params"]
    zeros = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), shapes[head])
    params = {**loaded.params, head: zeros}
    if jax.tree.map(np.shape, params) != jax.tree.map(np.shape, shapes):
        patches = params["position_embedding"].shape[1] - int(model.class_token)
        raise Refused(
            f"{name} takes images of {model.patch * round(patches**0.5)} pixels, not {side}"
        )
    mean, std = loaded.pixels or IMAGENET
    body = tuple(name for name in loaded.params if name != head)
    return PretrainedClassifier(model, params, tuple(mean), tuple(std), body)
