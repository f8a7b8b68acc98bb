"""The average precision of detected boxes, as COCO defines it.

Lin et al., Microsoft COCO: Common Objects in Context, ECCV 2014. arXiv:1405.0312
"""

import importlib.util
from collections.abc import Mapping

import numpy as np

from jaxdist.errors import Refused


def check_installed() -> None:
    """Rejects an environment without faster-coco-eval."""
    if importlib.util.find_spec("faster_coco_eval") is None:
        raise Refused(
            "the average precision of boxes needs a package: run pip install faster-coco-eval"
        )


def average_precision(results: Mapping[str, np.ndarray], *, classes: int) -> dict[str, float]:
    """Returns `ap50`, and `ap`, the mean over ten IoU thresholds from 0.5 to 0.95.

    A box is correct if it overlaps a true box of its class that no box of a higher score has matched. The
    precision is averaged over 101 values of the recall, then over the classes that the images have.
    faster-coco-eval computes it. Images may be stretched, because that does not change how boxes overlap.

    Args:
      results: for each image, `found_box` [images, boxes, 4], `found_score` and `found_label`, sorted by
        score; and the true ones, `box` [images, other boxes, 4], `label`, which is -1 where there is none,
        and `crowd`. Sides are left, upper, right and lower.
      classes: the number of classes.

    Example:
      Of two sevens one is found, at a place that overlaps by 0.8: right at seven of ten thresholds. The
      recall is a half, which 51 of the 101 values do not exceed.

      >>> results = dict(
      ...     found_box=np.float32([[[0, 0, 0.4, 0.5]]]), found_score=np.float32([[0.9]]),
      ...     found_label=np.int32([[7]]), label=np.int32([[7, 7, -1]]), crowd=np.zeros((1, 3), bool),
      ...     box=np.float32([[[0, 0, 0.5, 0.5], [0.6, 0.6, 0.9, 0.9], [0, 0, 0, 0]]]),
      ... )
      >>> {name: round(value, 4) for name, value in average_precision(results, classes=10).items()}
      {'ap50': 0.505, 'ap': 0.3535}
    """
    from faster_coco_eval import COCO, COCOeval_faster

    pictures, places = np.nonzero(results["label"] >= 0)
    sides = to_xywh(results["box"][pictures, places])
    labels, crowds = (results[name][pictures, places] for name in ("label", "crowd"))
    rows = zip(pictures.tolist(), sides.tolist(), labels.tolist(), crowds.tolist(), strict=True)
    count = len(results["label"])
    truth = COCO(
        {
            "images": [{"id": i, "width": 1, "height": 1} for i in range(count)],
            "categories": [{"id": i} for i in range(classes)],
            "annotations": [
                {
                    "id": i + 1,
                    "image_id": picture,
                    "category_id": label,
                    "bbox": box,
                    "area": box[2] * box[3],
                    "iscrowd": int(crowd),
                }
                for i, (picture, box, label, crowd) in enumerate(rows)
            ],
        }
    )
    pictures, places = np.nonzero(results["found_score"] > 0)
    columns = [
        pictures[:, None],
        to_xywh(results["found_box"][pictures, places]),
        *(results[name][pictures, places][:, None] for name in ("found_score", "found_label")),
    ]
    evaluation = COCOeval_faster(truth, truth.loadRes(np.concatenate(columns, 1)), "bbox")
    evaluation.evaluate()
    evaluation.accumulate()
    evaluation.summarize()
    # -1 stands for images without boxes.
    whole, half = (float(x) if x >= 0 else np.nan for x in evaluation.stats[:2])
    return {"ap50": half, "ap": whole}


def to_xywh(boxes: np.ndarray) -> np.ndarray:
    """Converts boxes from left, top, right and bottom to COCO's left, top, width and height."""
    return np.concatenate([boxes[:, :2], boxes[:, 2:] - boxes[:, :2]], 1, dtype=np.float64)
