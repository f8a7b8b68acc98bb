"""Draws detected boxes on images, with their names and scores, beside the true ones."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

# A box is not drawn if its score is below THRESHOLD, or its IoU with a better box exceeds OVERLAP.
THRESHOLD, OVERLAP = 0.3, 0.5
# Small images are enlarged, so that names can be read.
LEAST = 384
# Pixels between the two halves.
GAP = 8
COLORS = ("#e6194b", "#3cb44b", "#4363d8", "#f58231", "#911eb4", "#008080", "#9a6324", "#800000")
Box = tuple[list[float], int, str]


def pairs(results: Mapping[str, np.ndarray], classes: Sequence[str]) -> Iterator[np.ndarray]:
    """Yields each image twice side by side, with true and predicted boxes: uint8 [height, width, 3].

    Args:
      results: as in `jaxdist.tasks.average_precision`, with the images as `image`, uint8.
      classes: the name of each class.
    """
    for i, image in enumerate(results["image"]):
        truth = [
            (box.tolist(), int(label), f"{classes[label]}{' (crowd)' * bool(crowd)}")
            for box, label, crowd in _rows(results, i, "box", "label", "crowd")
            if label >= 0
        ]
        detected = [
            (box.tolist(), int(label), f"{classes[label]} {score:.2f}")
            for box, label, score in _rows(results, i, "found_box", "found_label", "found_score")
            if score >= THRESHOLD
        ]
        detected = [detected[j] for j in distinct(np.array([sides for sides, _, _ in detected]))]
        halves = drawn(image, truth), drawn(image, detected)
        gap = np.full((len(halves[0]), GAP, 3), 255, np.uint8)
        yield np.concatenate([halves[0], gap, halves[1]], 1)


def distinct(boxes: np.ndarray) -> list[int]:
    """Non-maximum suppression: returns the indices to keep of boxes [boxes, 4] sorted by score.

    Example:
      >>> distinct(np.array([[0, 0, 2, 2], [0, 0, 2, 1.8], [1, 0, 3, 2]]))
      [0, 2]
    """
    kept: list[int] = []
    for i, box in enumerate(boxes):
        others = boxes[kept]
        low, high = np.maximum(others[:, :2], box[:2]), np.minimum(others[:, 2:], box[2:])
        both = np.prod(np.maximum(high - low, 0), 1)
        areas = [np.prod(x[..., 2:] - x[..., :2], -1) for x in (others, box)]
        if (both <= OVERLAP * (areas[0] + areas[1] - both)).all():
            kept.append(i)
    return kept


def _rows(
    results: Mapping[str, np.ndarray], picture: int, *names: str
) -> Iterator[tuple[Any, ...]]:
    return zip(*(results[name][picture] for name in names), strict=True)


def drawn(image: np.ndarray, boxes: Sequence[Box]) -> np.ndarray:
    """An image with boxes and their names, uint8 [height, width, 3].

    Args:
      image: uint8 [height, width, 1 or 3].
      boxes: the sides of each from 0 to 1, the number of its class, which gives the color, and a text.
    """
    from PIL import Image, ImageDraw

    times = -(-LEAST // min(image.shape[:2]))
    size = times * image.shape[1], times * image.shape[0]
    rgb = np.broadcast_to(image, (*image.shape[:2], 3))
    picture = Image.fromarray(np.ascontiguousarray(rgb)).resize(size, Image.Resampling.BICUBIC)
    pen: Any = ImageDraw.Draw(picture)
    for sides, label, text in boxes:
        left, upper, right, lower = (x * length for x, length in zip(sides, 2 * size, strict=True))
        color = COLORS[label % len(COLORS)]
        pen.rectangle((left, upper, max(left, right), max(upper, lower)), outline=color, width=2)
        # Above the box, or in it where the image ends.
        x1, y1, x2, y2 = pen.textbbox((left, upper), text, font_size=15, anchor="lb")
        x = min(left, size[0] - (x2 - x1) - 4)
        y = upper if y1 >= 2 else upper + (y2 - y1) + 4
        ends = pen.textbbox((x + 2, y - 2), text, font_size=15, anchor="lb")
        pen.rectangle((ends[0] - 2, ends[1] - 2, ends[2] + 2, ends[3] + 2), fill=color)
        pen.text((x + 2, y - 2), text, fill="white", font_size=15, anchor="lb")
    return np.asarray(picture)
