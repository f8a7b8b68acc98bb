"""Checks of the input of a model of images, while the model is traced."""

import jax
import jax.numpy as jnp

from jaxdist.errors import Refused


def check_images(model: str, x: jax.Array, *, factor: int = 1) -> None:
    """Rejects an input that is not a batch of images, floating point `[batch, height, width, channels]`.

    Args:
      model: the name of the model, for the message.
      x: its input.
      factor: a number of pixels that divides both sides of an image.
    """
    if not jnp.issubdtype(x.dtype, jnp.floating):
        raise Refused(
            f"{model} got an input of type {x.dtype}: expected floating point near [0, 1]; "
            "write images.astype(jnp.float32) / 255"
        )
    if x.ndim != 4 or x.shape[1] % factor or x.shape[2] % factor:
        sides = f" with sides divisible by {factor}" if factor > 1 else ""
        raise Refused(
            f"{model} got an input of shape {x.shape}: expected [batch, height, width, channels]{sides}; "
            "write images[..., None] to add the channel, or pad"
        )


def check_groups(model: str, channels: tuple[int, ...], groups: int) -> None:
    """Rejects numbers of channels that GroupNorm cannot divide into groups."""
    uneven = sorted({number for number in channels if groups < 1 or number % groups})
    if uneven:
        raise Refused(
            f"{model} has layers of {uneven} channels and groups={groups}: expected numbers of channels "
            "divisible by groups; write groups=1"
        )
