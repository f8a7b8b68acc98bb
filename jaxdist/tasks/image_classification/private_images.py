"""The images of a folder as records of DP-SGD: no image affects whether or how another is trained on."""

import hashlib
import os
from functools import partial

import numpy as np

from jaxdist.tasks.image_classification.classifier import IS_DECODED
from jaxdist.tasks.image_classification.image_files import ImageFiles
from jaxdist.tasks.image_classification.photographs import decode_or_warn, random_box

EVALUATED_IMAGES = 1000


def read_crops(
    images: ImageFiles,
    indices: np.ndarray,
    generator: np.random.Generator,
    *,
    side: int,
    smallest_crop: float,
) -> dict[str, np.ndarray]:
    """Random crops of some images. A damaged one has no loss, because a substitute would count twice."""
    # Each image has a generator of its own, because threads decode them in any order.
    seeds = generator.integers(2**63, size=(len(indices), 2))
    boxes = [
        partial(random_box, draw=np.random.default_rng(seed), smallest=smallest_crop)
        for seed in seeds
    ]
    batch, damaged = decode_or_warn(images, indices, boxes, side)
    return batch | {IS_DECODED: ~np.isin(np.arange(len(indices)), damaged)}


def select_evaluated(images: ImageFiles) -> ImageFiles:
    """Evenly spread training images, for a folder without test images."""
    return images.take(np.arange(0, len(images), 1 + len(images) // EVALUATED_IMAGES))


def digest_files(images: ImageFiles) -> str:
    """A hash of the names, sizes and labels of the images."""
    digest = hashlib.sha256(images.labels.tobytes())
    for file in images.files:
        digest.update(os.fsencode(f"{file} {os.lstat(images.folder / file).st_size}\n"))
    return digest.hexdigest()
