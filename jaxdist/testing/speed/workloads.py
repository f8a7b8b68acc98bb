"""A transformer and a convolutional network, with generated data from which they learn within a few steps."""

import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist.models import GPT
from jaxdist.testing.speed.baselines import MeanLoss
from jaxdist.type_aliases import PyTree

CLASSES = 100
LOSS_SCALE = 1024.0


class Workload(NamedTuple):
    """What is trained.

    Attributes:
      loss_fn: `loss_fn(params, examples)` returns their mean loss.
      params: the initial parameters, on the host.
      make_examples: `make_examples(shape)` returns examples with these leading axes, alike in all processes.
      batch_size: the examples of a worker in one step; with FSDP, those of a device.
      unit: what a rate counts.
      units_per_example: how many of these an example has.
    """

    loss_fn: MeanLoss
    params: PyTree
    make_examples: Callable[[tuple[int, ...]], PyTree]
    batch_size: int
    unit: str
    units_per_example: int


def next_token_loss(model: GPT, params: PyTree, tokens: jax.Array) -> jax.Array:
    """The mean cross entropy of the next token; `tokens` is [batch, context + 1]."""
    logits: Any = model.apply({"params": params}, tokens[:, :-1])
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()
    return _scale_gradient(loss, model.dtype)


def make_transformer(model: GPT, *, batch_size: int) -> Workload:
    """A language model on rows that fill its context."""
    variables = jax.jit(model.init)(jax.random.key(0), np.zeros((1, model.context), np.int32))
    return Workload(
        loss_fn=lambda params, tokens: next_token_loss(model, params, tokens),
        params=jax.device_get(variables["params"]),
        make_examples=lambda shape: _draw_labels((*shape, model.context + 1), model.vocabulary),
        batch_size=batch_size,
        unit="tokens",
        units_per_example=model.context,
    )


def make_convnet(channels: Sequence[int], *, side: int, batch_size: int, dtype: Any) -> Workload:
    """An image classifier of 3 x 3 convolutions. Each one that adds channels halves the side."""
    normal = np.random.default_rng(0).normal
    kernels = [
        normal(0, (2 / (9 * inputs)) ** 0.5, (3, 3, inputs, outputs)).astype(np.float32)
        for inputs, outputs in itertools.pairwise([3, *channels])
    ]
    head = normal(0, channels[-1] ** -0.5, (channels[-1], CLASSES)).astype(np.float32)

    def loss_fn(params: PyTree, examples: PyTree) -> jax.Array:
        x = examples["image"].astype(dtype) / 128 - 1
        for kernel in params["kernels"]:
            strides = (1, 1) if kernel.shape[2] == kernel.shape[3] else (2, 2)
            x = jax.lax.conv_general_dilated(
                x, kernel.astype(dtype), strides, "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC")
            )
            x = jax.nn.relu(x)
        logits = x.mean((1, 2), jnp.float32) @ params["head"]
        loss = optax.softmax_cross_entropy_with_integer_labels(logits, examples["label"]).mean()
        return _scale_gradient(loss, dtype)

    def make_examples(shape: tuple[int, ...]) -> PyTree:
        # The images repeat, so that a host needs no more memory for a large slice.
        images = np.random.default_rng(0).integers(0, 256, (shape[-1], side, side, 3), np.uint8)
        images = np.broadcast_to(images, (*shape, side, side, 3))
        return {"image": images, "label": _draw_labels(shape, CLASSES)}

    params = {"kernels": kernels, "head": head}
    return Workload(loss_fn, params, make_examples, batch_size, "images", units_per_example=1)


def _scale_gradient(loss: jax.Array, dtype: Any) -> jax.Array:
    """The same loss, whose gradient does not round to zero in float16. AdamW ignores its scale."""
    if dtype != jnp.float16:
        return loss
    value = jax.lax.stop_gradient(loss)
    return value + LOSS_SCALE * (loss - value)


def _draw_labels(shape: tuple[int, ...], classes: int) -> np.ndarray:
    """Labels of unequal frequencies, so that a step lowers the loss."""
    return np.minimum(np.random.default_rng(0).geometric(0.3, shape), classes - 1).astype(np.int32)
