"""Decodes a sample of a folder of images, to find a class that is unreadable and scans that are black."""

import numpy as np

from jaxdist.errors import Refused
from jaxdist.tasks.image_classification import decoding
from jaxdist.tasks.image_classification.image_files import ImageFiles

SAMPLED_IMAGES = 16


def check_images(images: ImageFiles) -> None:
    """Rejects a folder on which a model would be trained or tested without seeing its images.

    Raises:
      Refused: most images of a class cannot be decoded, or all use only a few of their 16 bits.
    """
    for label in np.unique(images.labels).tolist():
        rows = _spread(np.flatnonzero(images.labels == label))
        if not _explain_fault(images, rows[0]) and not _explain_fault(images, rows[-1]):
            continue
        faults = [fault for row in rows if (fault := _explain_fault(images, row))]
        if 2 * len(faults) > len(rows):
            raise Refused(
                f"{len(faults)} of {len(rows)} sampled images of the class {images.classes[label]!r} cannot "
                f"be decoded, such as {faults[0]}; repair or convert them, or remove the class"
            )

    rows = [x for x in _spread(np.arange(len(images))) if not _explain_fault(images, x)]
    shares = [decoding.measure_deep_gray(images.folder / images.files[row]) for row in rows]
    brightest = max((share for share in shares if share is not None), default=0)
    if 0 < brightest * decoding.DIM <= 1:
        raise Refused(
            f"the grayscale images in {images.folder} reach only {brightest:.1%} of white, so they would be "
            f"nearly black in 8 bits; multiply them all by the same number, which is {decoding.DIM} for 12 "
            "bits in files of 16"
        )


def _spread(rows: np.ndarray) -> list[int]:
    count = min(len(rows), SAMPLED_IMAGES)
    return rows[np.linspace(0, len(rows) - 1, count).astype(int)].tolist()


def _explain_fault(images: ImageFiles, row: int) -> str:
    file = images.folder / images.files[row]
    try:
        decoding.measure_deep_gray(file)
    except decoding.Unreadable as error:
        return f"{file}: {error}"
    return ""
