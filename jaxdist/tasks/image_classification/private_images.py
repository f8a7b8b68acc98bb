"""The images of a folder as records of DP-SGD: no image affects whether or how another is trained on."""

import hashlib
import math
import os
from collections.abc import Callable

import numpy as np

from jaxdist.tasks.image_classification import decoding_jobs
from jaxdist.tasks.image_classification.image_files import ImageFiles

EVALUATED_IMAGES = 1000


def make_crop_reader(
    images: ImageFiles,
    *,
    side: int,
    smallest_crop: float,
    preprocess: decoding_jobs.Preprocess | None = None,
) -> Callable[[np.ndarray, np.random.Generator], dict[str, np.ndarray]]:
    """Reads random crops by index. A damaged image has no loss, because a substitute would count twice."""
    loader = decoding_jobs.make_loader(preprocess)

    def read_crops(indices: np.ndarray, generator: np.random.Generator) -> dict[str, np.ndarray]:
        # Each image has a generator of its own, because processes decode them in any order.
        seeds = generator.integers(2**63, size=(len(indices), 2)).tolist()
        plan = decoding_jobs.plan_random_crops(
            images, indices, seeds, side=side, smallest_crop=smallest_crop
        )
        return loader.load_alone(plan)

    return read_crops


def derive_clip_norm(features: int) -> float:
    """The length of the last layer's gradient for an image that is predicted wrongly.

    It is the error of the probabilities, at most √2, times the inputs, whose mean square is about 1.
    A smaller norm would shorten the gradients of a rare class, and not those of a frequent one.

    >>> derive_clip_norm(128)
    16.1
    """
    return round(math.sqrt(2 * (1 + features)), 1)


def select_evaluated(images: ImageFiles) -> ImageFiles:
    """Evenly spread training images, for a folder without test images."""
    return images.take(np.arange(0, len(images), 1 + len(images) // EVALUATED_IMAGES))


def digest_files(images: ImageFiles) -> str:
    """A hash of the names, sizes and labels of the images."""
    digest = hashlib.sha256(images.labels.tobytes())
    for file in images.files:
        digest.update(os.fsencode(f"{file} {os.lstat(images.folder / file).st_size}\n"))
    return digest.hexdigest()
