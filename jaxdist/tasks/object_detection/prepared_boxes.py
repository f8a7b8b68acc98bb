"""Object detection data sets that TFDS has prepared, such as VOC and COCO.

Everingham et al., The Pascal Visual Object Classes (VOC) Challenge, IJCV 2010. doi:10.1007/s11263-009-0275-4
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.tasks.image_classification import photographs
from jaxdist.tasks.image_classification.photograph_sources import RecordExamples
from jaxdist.tasks.object_detection import boxes

__all__ = ["PreparedBoxes", "load"]

# COCO has at most 93 boxes in an image, and VOC 42.
MOST = 100


@dataclass(frozen=True, eq=False)
class PreparedBoxes:
    """Images that are read from the prepared files when a batch needs them, with their boxes.

    Attributes:
      source: the examples of TFDS by index, with images that are not decoded.
      rows: the indices of the images in it.
      classes: the name of each class.
    """

    source: Any
    rows: np.ndarray
    classes: Sequence[str]

    def __len__(self) -> int:
        return len(self.rows)

    def __getitems__(self, pictures: Sequence[int]) -> list[dict[str, Any]]:
        return self.select_examples(np.asarray(pictures, int)).__getitems__(range(len(pictures)))

    def select_examples(self, pictures: np.ndarray) -> RecordExamples:
        """The records of some images, for the process that decodes them."""
        records = self.source.data_source.take(self.rows[pictures])
        return RecordExamples(records, boxes.read_boxes, partial(boxes.crop_boxes, most=MOST))

    def targets(
        self, examples: Sequence[Mapping[str, Any]], regions: np.ndarray
    ) -> dict[str, np.ndarray]:
        """The boxes of a batch, see `jaxdist.tasks.object_detection.boxes.crop_boxes`."""
        return boxes.crop_boxes(examples, regions, most=MOST)

    def take(self, pictures: np.ndarray) -> PreparedBoxes:
        """Some of the images, by their indices."""
        return PreparedBoxes(self.source, self.rows[pictures], self.classes)


def load(name: str, part: str, *, data_dir: str | os.PathLike[str] | None = None) -> PreparedBoxes:
    """Opens a split without decoding its images.

    Args:
      name: the name of the data set, `"tfds:voc/2007"` or `"tfds:coco/2017"`, see `jd.data.tfds.load`.
      part: the split in TFDS syntax, for example `"train[:90%]"`.
      data_dir: the folder of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.

    Raises:
      Refused: it has no boxes, or see `jd.data.tfds.load`.
    """
    source: Any = photographs.load(name, part, data_dir=data_dir)
    features = source.dataset_info.features
    if "objects" not in features:
        raise Refused(f"{name} has no boxes: write tfds:voc/2007 or tfds:coco/2017")
    return PreparedBoxes(source, np.arange(len(source)), features["objects"].feature["label"].names)
