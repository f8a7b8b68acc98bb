"""Images on disk with the bounding boxes of their objects, from a file in COCO format.

Lin et al., Microsoft COCO: Common Objects in Context, ECCV 2014. arXiv:1405.0312
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist import limits
from jaxdist.data.readers.byte_streams import read_content
from jaxdist.errors import Refused
from jaxdist.storage import home
from jaxdist.tasks.image_classification.photograph_sources import LoadedExamples
from jaxdist.tasks.object_detection import boxes
from jaxdist.utils.result_warnings import warn

__all__ = ["BoxedFiles", "load"]

# More boxes without an area than both of these are no slips of a hand, but have another format.
TOLERATED_BOXES = 5
TOLERATED_SHARE = 0.05

# The lists of a file, and what each entry needs.
NEEDED = {
    "images": ("id", "file_name", "width", "height"),
    "annotations": (),
    "categories": ("id",),
}


@dataclass(frozen=True, eq=False)
class BoxedFiles:
    """Images on disk, which are read when a batch needs them, and their boxes, which are in memory.

    Attributes:
      folder: the folder of the images.
      files: the path of each image in that folder.
      sizes: width and height of each, int32 [images, 2].
      ends: int64 [images]: the boxes of image i end before `ends[i]`, and begin where those of the previous
        image end.
      box: float32 [boxes, 4]: the left, top, right and bottom edge as fractions of the image size.
      label: int32 [boxes].
      crowd: bool [boxes]: whether a box contains many objects that were not marked one by one.
      classes: the name of each class.
    """

    folder: Path
    files: Sequence[str]
    sizes: np.ndarray
    ends: np.ndarray
    box: np.ndarray
    label: np.ndarray
    crowd: np.ndarray
    classes: Sequence[str]

    def __len__(self) -> int:
        return len(self.files)

    def rows_of(self, picture: int) -> slice:
        """The rows that hold the boxes of an image."""
        return slice(self.ends[picture - 1] if picture else 0, self.ends[picture])

    def __getitems__(self, pictures: Sequence[int]) -> list[dict[str, Any]]:
        return [
            {
                "image": self.folder / self.files[picture],
                "size": tuple(self.sizes[picture].tolist()),
                "box": self.box[self.rows_of(picture)],
                "label": self.label[self.rows_of(picture)],
                "crowd": self.crowd[self.rows_of(picture)],
            }
            for picture in pictures
        ]

    def targets(
        self, examples: Sequence[Mapping[str, Any]], regions: np.ndarray
    ) -> dict[str, np.ndarray]:
        """The boxes of a batch, see `jaxdist.tasks.object_detection.boxes.crop_boxes`."""
        return boxes.crop_boxes(examples, regions, most=self._most_boxes)

    def select_examples(self, pictures: np.ndarray) -> LoadedExamples:
        """The files and boxes of some images, for the process that decodes them."""
        targets = partial(boxes.crop_boxes, most=self._most_boxes)
        return LoadedExamples(self.__getitems__(pictures.tolist()), targets)

    @cached_property
    def _most_boxes(self) -> int:
        return max(int(np.diff(self.ends, prepend=0).max()), 1)

    def kinds(self) -> np.ndarray:
        """For each image, the class of most of its boxes; the number of classes if it has no box."""
        labels = [self.label[self.rows_of(i)] for i in range(len(self))]
        return np.array([np.bincount(x).argmax() if len(x) else len(self.classes) for x in labels])

    def take(self, pictures: np.ndarray) -> BoxedFiles:
        """Some of the images, by their indices."""
        spans = [np.arange(len(self.label))[self.rows_of(int(i))] for i in pictures]
        rows = np.concatenate([np.arange(0), *spans])
        return BoxedFiles(
            self.folder,
            [self.files[int(i)] for i in pictures],
            self.sizes[pictures],
            np.cumsum([*map(len, spans)]),
            self.box[rows],
            self.label[rows],
            self.crowd[rows],
            self.classes,
        )


def load(
    folder: str | os.PathLike[str],
    annotations: str | os.PathLike[str],
    *,
    classes: Sequence[str] | None = None,
) -> BoxedFiles:
    """Reads the boxes of images from a JSON file in COCO format.

    No image is opened. What cannot be used is named in a warning and left out: images that are not in the
    folder, boxes without an image or without an area in it. Sides that are outside of the image are moved to
    its edge. Ids may have gaps, and may be numbers in one list and text in another. Masks and key points are
    not kept.

    Args:
      folder: the folder that contains the images, under the `file_name` given in the annotations.
      annotations: the file, for example `instances_train2017.json`.
      classes: the names of the categories in the order of the labels. None means in the order of their ids.

    Raises:
      Refused: a file or folder cannot be read or has another format, none of its images is in the folder, or
        many of its boxes are not in their images.
    """
    root, file = (home.expand_home(os.fspath(path)) for path in (folder, annotations))
    content = _content(file)
    categories = sorted(content["categories"], key=lambda x: (isinstance(x["id"], str), x["id"]))
    names = [str(category.get("name", category["id"])) for category in categories]
    known = names if classes is None else [*classes]
    if unknown := [name for name in names if name not in known]:
        raise Refused(
            f"{file} has the category {unknown[0]!r}: expected those of training: {', '.join(known)}"
        )
    _check_owners(file, content["images"], content["annotations"])
    images = _present(root, file, content["images"])
    place = {image["id"]: i for i, image in enumerate(images)}
    label_of = {_id(x["id"]): known.index(name) for x, name in zip(categories, names, strict=True)}
    marked = [row for row in content["annotations"] if row["image_id"] in place]
    usable = [x for x in marked if x["category_id"] in label_of and _is_box(x.get("bbox"))]
    usable.sort(key=lambda row: place[row["image_id"]])
    owner = np.array([place[row["image_id"]] for row in usable], int)
    sizes = np.array([[image["width"], image["height"]] for image in images], np.int32)
    sides = np.array([row["bbox"] for row in usable], np.float64).reshape(-1, 4)
    sides[:, 2:] += sides[:, :2]
    box = np.clip(sides / np.tile(sizes[owner], 2), 0, 1).astype(np.float32)
    kept = boxes.area(box) > 0
    if lost := len(marked) - int(kept.sum()):
        why = "they have no area in their image, or no category"
        # Their objects would be learned as background. A category may have been removed on purpose.
        broken = sum(x["category_id"] in label_of for x in marked) - int(kept.sum())
        if not kept.any() or broken > max(TOLERATED_BOXES, TOLERATED_SHARE * len(marked)):
            raise Refused(
                f"{file}: {lost} of {len(marked)} boxes cannot be used: {why}; write bbox as left, upper, "
                "width and height in pixels"
            )
        _warn(f"{file}: {lost} of {len(marked)} boxes are left out: {why}")
    return BoxedFiles(
        root,
        [image["file_name"] for image in images],
        sizes,
        np.cumsum(np.bincount(owner[kept], minlength=len(images))),
        box[kept],
        np.array([label_of[row["category_id"]] for row in usable], np.int32)[kept],
        np.array([row.get("iscrowd") in (1, "1") for row in usable], bool)[kept],
        known,
    )


def _content(file: Path) -> dict[str, list[dict[str, Any]]]:
    """The three lists of a file, without the segmentation masks, which take most of its memory."""

    def without_outline(row: dict[str, Any]) -> dict[str, Any]:
        row.pop("segmentation", None)
        return row

    try:
        text = read_content(file, limits.JSON_BYTES).decode("utf-8-sig")
        content = limits.parsed_json(text, file, hook=without_outline)
    except Refused:
        raise
    except OSError as error:
        raise Refused(f"{file} cannot be read: {error.strerror}") from None
    except ValueError as error:
        raise Refused(f"{file} is not JSON: {error}") from None
    expected = "expected the format of COCO, with lists of images, annotations and categories"
    if not isinstance(content, dict) or not all(isinstance(content.get(x), list) for x in NEEDED):
        raise Refused(f"{file}: {expected}")
    for name, keys in NEEDED.items():
        for row in content[name]:
            if not isinstance(row, dict) or not all(row.get(key) is not None for key in keys):
                raise Refused(f"{file} has {str(row)[:80]} in {name}: expected {', '.join(keys)}")
    for row in content["images"]:
        row["id"] = _id(row["id"])
    for row in content["annotations"]:
        row |= {key: _id(row.get(key)) for key in ("image_id", "category_id")}
    return content


def _check_owners(
    file: Path, images: Sequence[Mapping[str, Any]], rows: Sequence[Mapping[str, Any]]
) -> None:
    """Rejects duplicate image ids. Boxes without an image cause a warning, or an error if all lack one."""
    owners: dict[Any, str] = {}
    for image in images:
        name = image["file_name"]
        if owners.setdefault(image["id"], name) != name:
            raise Refused(
                f"{file}: {owners[image['id']]} and {name} have the same id, {image['id']}"
            )
    if lost := [row["image_id"] for row in rows if row["image_id"] not in owners]:
        why = f"no image has their image_id, such as {lost[0]}"
        if len(lost) == len(rows):
            raise Refused(
                f"{file}: no box can be used: {why}; images have ids such as {[*owners][:1]}"
            )
        _warn(f"{file}: {len(lost)} of {len(rows)} boxes are left out: {why}")


def _id(value: Any) -> Any:
    """Converts an id to an integer if possible, because some programs write both 7 and "7".

    >>> _id("7"), _id(7.0), _id("a7")
    (7, 7, 'a7')
    """
    if isinstance(value, int):
        return value
    text = str(value).removesuffix(".0")
    return int(text) if text.isdecimal() else text


def _present(root: Path, file: Path, images: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The images that are in the folder. It is listed only once, because a network disk is slow."""
    if not root.is_dir():
        raise Refused(f"{root} is not a folder; pass the one that has the images of {file.name}")
    parents = {os.path.dirname(image["file_name"]) for image in images}
    files = {
        os.path.join(parent, name)
        for parent in parents
        if (root / parent).is_dir()
        for name in os.listdir(root / parent)
    }
    present = [image for image in images if image["file_name"] in files]
    lost = next((image["file_name"] for image in images if image["file_name"] not in files), None)
    if not present:
        raise Refused(f"{root} has none of the images of {file}: expected for example {lost}")
    if lost is not None:
        count = f"{len(images) - len(present)} of {len(images)}"
        _warn(f"{root} lacks {count} images of {file.name}, such as {lost}")
    return present


def _is_box(value: Any) -> bool:
    """Whether a value is a COCO box: a list of four finite numbers (left, top, width and height)."""
    numbers = isinstance(value, list) and all(isinstance(x, int | float) for x in value)
    return numbers and len(value) == 4 and bool(np.isfinite(value).all())


def _warn(text: str) -> None:
    warn(text, stacklevel=4)
