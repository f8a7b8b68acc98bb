"""Bounding boxes: cropped and shifted with the region of an image that a batch shows, and padded."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

# An object of which a crop shows a smaller fraction of the area is no longer recognizable.
VISIBLE = 0.3
# Objects that a detector may ignore: crowds, and those that VOC marks as difficult.
NOT_COUNTED = ("is_crowd", "is_difficult")


def read_boxes(fields: Mapping[str, Any]) -> dict[str, np.ndarray]:
    """Reads the boxes of an image, as `crop_boxes` takes them, from the fields of a record of TFDS."""
    edges = np.array(fields["objects/bbox"].float_list.value, np.float32).reshape(-1, 4)
    label = np.array(fields["objects/label"].int64_list.value, np.int32)
    crowd = np.zeros(len(label), bool)
    for name in NOT_COUNTED:
        if f"objects/{name}" in fields:
            crowd |= np.array(fields[f"objects/{name}"].int64_list.value, bool)
    # TFDS has the upper side first.
    return {"box": edges[:, [1, 0, 3, 2]], "label": label, "crowd": crowd}


def crop_boxes(
    examples: Sequence[Mapping[str, Any]], regions: np.ndarray, *, most: int
) -> dict[str, np.ndarray]:
    """Converts the boxes of some images to the coordinates of their crops, and pads them to `most`.

    Args:
      examples: for each image `box`, float32 [boxes, 4]: left, top, right and bottom edge as fractions of the
        image; `label`, int32 [boxes]; and `crowd`, bool [boxes]: whether a box has many objects that were not
        marked one by one.
      regions: [images, 4], the edges of each crop.
      most: the number of boxes for each image. If there are more, the largest are kept.

    Returns:
      `box` [images, most, 4], `label` [images, most], -1 where there is none, and `crowd`.

    Example:
      The right half is shown: of the second box a quarter, which is not enough.

      >>> boxes = np.float32([[0.5, 0, 1, 1], [0, 0, 0.625, 1]])
      >>> picture = {"box": boxes, "label": np.int32([3, 4]), "crowd": np.zeros(2, bool)}
      >>> batch = crop_boxes([picture], np.float32([[0.5, 0, 1, 1]]), most=2)
      >>> batch["box"][0, 0].tolist(), batch["label"].tolist()
      ([0.0, 0.0, 1.0, 1.0], [[3, -1]])
    """
    count = len(examples)
    batch = {
        "box": np.zeros((count, most, 4), np.float32),
        "label": np.full((count, most), -1, np.int32),
        "crowd": np.zeros((count, most), bool),
    }
    for i, (example, region) in enumerate(zip(examples, regions, strict=True)):
        corner, size = np.tile(region[:2], 2), np.tile(region[2:] - region[:2], 2)
        moved = (example["box"] - corner) / size
        cut = np.clip(moved, 0, 1)
        seen = area(cut) > np.where(example["crowd"], 0, VISIBLE * area(moved))
        rows = np.flatnonzero(seen)
        if len(rows) > most:
            rows = np.sort(rows[np.argsort(-area(cut[rows]), kind="stable")[:most]])
        batch["box"][i, : len(rows)] = cut[rows]
        for name in ("label", "crowd"):
            batch[name][i, : len(rows)] = example[name][rows]
    return batch


def area(box: np.ndarray) -> np.ndarray:
    """The areas of boxes [boxes, 4]; 0 where the right side is left of the left one."""
    return np.prod(np.maximum(box[:, 2:] - box[:, :2], 0), 1)
