"""Decodes and crops ordinary JPEG files with OpenCV, which is faster than Pillow and gives other pixels."""

import importlib.util
import io
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.tasks.image_classification import decoding

# Pillow decodes a JPEG at a reduced size once both sides are this many times that of the result.
LARGE_FACTOR = 4


def check_installed() -> None:
    """Rejects the decoder if OpenCV is missing."""
    if importlib.util.find_spec("cv2") is None:
        raise Refused("decoder=\"opencv\" needs OpenCV: run pip install 'jaxdist[opencv]'")


def square(
    picture: bytes | Path,
    box: Callable[[int, int], decoding.Box],
    *,
    side: int,
    size: tuple[int, int] | None = None,
) -> np.ndarray:
    """Like `decoding.square`, but crops whole pixels and resizes without antialiasing, as tf.data does.

    Large, damaged and unusual images are left to `decoding.square`.
    """
    import cv2

    pixels = _decode_small_jpeg(picture, LARGE_FACTOR * side) if size is None else None
    if pixels is None:
        return decoding.square(picture, box, side=side, size=size)

    height, width = pixels.shape[:2]
    left, top, right, bottom = box(width, height)
    rows = slice(int(top), max(round(bottom), int(top) + 1))
    columns = slice(int(left), max(round(right), int(left) + 1))
    return cv2.resize(pixels[rows, columns], (side, side), interpolation=cv2.INTER_LINEAR)


def _decode_small_jpeg(picture: bytes | Path, large_side: int) -> Any:
    """Returns the upright pixels, or None."""
    import cv2

    try:
        data = picture
        if not isinstance(data, bytes):
            data = limits.file_bytes(data, limits.IMAGE_BYTES)
        header = Image.open(io.BytesIO(data), formats=["JPEG"])
    except Exception:  # Pillow meets the error again, and reports it.
        return None
    if header.mode not in ("RGB", "L") or min(header.size) >= large_side:
        return None
    return cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_COLOR_RGB)
