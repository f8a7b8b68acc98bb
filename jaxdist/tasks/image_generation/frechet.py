"""The Fréchet distance of generated images to real ones, in a space that needs no trained network.

Heusel et al., GANs Trained by a Two Time-Scale Update Rule Converge to a Local Nash Equilibrium, NeurIPS
2017. arXiv:1706.08500
"""

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.tasks.base import Evaluation
from jaxdist.type_aliases import Params

CHANNELS, SQUARES, FEATURES = 32, 4, 64


def frechet_distance(
    generate: Callable[[Params, jax.Array, int], jax.Array],
    batches: Callable[[], Iterable[Any]],
    images: Callable[[Any], jax.Array],
    *,
    every: int | None = None,
) -> Evaluation:
    """Compares generated images with real ones by the means and covariances of their `features`.

    The distance of the two normal distributions is divided by the variance of the real images, so that it
    does not depend on the scale of the features: 0 for the same distribution, and near 1 for images that have
    nothing in common with them. It is larger with fewer images, so compare it at equal numbers.

    Args:
      generate: `generate(params, key, number)` returns images [number, height, width, channels].
      batches: `batches()` returns the batches of real images, see `Evaluation`.
      images: `images(batch)` returns the images of a batch, in the range of those that are generated. For
        each of them one is generated.
      every: see `Evaluation`.

    Returns:
      An `Evaluation` with the metric `frechet_distance`.
    """

    def measure(params: Params, batch: Any, key: jax.Array) -> dict[str, jax.Array]:
        real = images(batch)
        return {
            "real": features(real),
            "generated": features(generate(params, key, len(real))),
        }

    def compute(merged: Mapping[str, np.ndarray]) -> dict[str, float]:
        real, generated = (moments(merged[name]) for name in ("real", "generated"))
        return {"frechet_distance": distance(generated, real) / float(np.trace(real[1]))}

    return Evaluation(batches, measure, compute, merge="stack", better="lower", every=every)


def features(images: jax.Array) -> jax.Array:
    """Features of two random convolutional layers, pooled over a 4x4 grid: [images, 64].

    The weights are drawn once, from a fixed seed. They need no labels and no download, and treat digits and
    photographs alike; but they know nothing of what an image shows.

    Args:
      images: floating point, [images, height, width, channels], from -1 to 1.
    """
    first, second, last = (jnp.asarray(x, images.dtype) for x in _weights(images.shape[3]))

    def layer(x: jax.Array, kernel: jax.Array) -> jax.Array:
        numbers = ("NHWC", "HWIO", "NHWC")
        return jax.nn.relu(
            jax.lax.conv_general_dilated(x, kernel, (1, 1), "SAME", dimension_numbers=numbers)
        )

    # A channel of ones gives the first layer its offsets.
    x = layer(jnp.concatenate([images, jnp.ones_like(images[..., :1])], axis=3), first)
    x = _resized(x, max(images.shape[1] // 2, SQUARES), max(images.shape[2] // 2, SQUARES))
    x = _resized(layer(x, second), SQUARES, SQUARES)
    return x.reshape(len(x), -1) @ last


def _resized(x: jax.Array, height: int, width: int) -> jax.Array:
    return jax.image.resize(x, (len(x), height, width, x.shape[3]), "linear")


@lru_cache
def _weights(channels: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    draw = np.random.default_rng(0)
    shapes = (
        (3, 3, channels + 1, CHANNELS),
        (3, 3, CHANNELS, 2 * CHANNELS),
        (SQUARES * SQUARES * 2 * CHANNELS, FEATURES),
    )
    first, second, last = (draw.normal(size=x) * (2 / np.prod(x[:-1])) ** 0.5 for x in shapes)
    return first, second, last


def moments(rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Mean and covariance of rows.

    The rows are centered first, because for images of little contrast the sums of products differ only in
    digits that float32 lacks.
    """
    mean = rows.mean(0, dtype=np.float64)
    apart = rows - mean
    return mean, apart.T @ apart / len(rows)


def distance(first: tuple[np.ndarray, np.ndarray], second: tuple[np.ndarray, np.ndarray]) -> float:
    """The squared Fréchet distance of two normal distributions, given as mean and covariance.

    Example:
      >>> distance((np.zeros(2), np.diag([4.0, 1.0])), (np.ones(2), np.diag([1.0, 1.0])))
      3.0
    """
    (mean, covariance), (other_mean, other) = first, second
    root = _square_root(covariance)
    common = float(np.trace(_square_root(np.linalg.multi_dot([root, other, root]))))
    apart = float(((mean - other_mean) ** 2).sum())
    return apart + float(np.trace(covariance + other)) - 2 * common


def _square_root(covariance: np.ndarray) -> np.ndarray:
    values, vectors = np.linalg.eigh(covariance)
    roots = np.sqrt(values.clip(min=0))
    return np.einsum("ik,k,jk->ij", vectors, roots, vectors)
