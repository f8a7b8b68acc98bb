"""Folders of images with one subfolder for each class."""

import os
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.data import split
from jaxdist.data.readers.file_search import find_files, list_folder
from jaxdist.errors import Refused
from jaxdist.storage import home
from jaxdist.utils.result_warnings import warn

# The usual names of the folders of each split.
PARTS = {
    "train": ("train", "training"),
    "test": ("test", "testing"),
    "validation": ("validation", "valid", "val", "dev"),
}


@dataclass(frozen=True, eq=False)
class ImageFiles:
    """Images on disk, which are read when a batch needs them.

    Attributes:
      folder: their folder.
      files: the path of each image in that folder.
      labels: the class of each, int32 [images].
      classes: the name of each class.
    """

    folder: Path
    files: Sequence[str]
    labels: np.ndarray
    classes: Sequence[str]

    def __len__(self) -> int:
        return len(self.files)

    def __getitems__(self, rows: Sequence[int]) -> list[dict[str, Any]]:
        return [{"image": self.folder / self.files[row], "label": self.labels[row]} for row in rows]

    def take(self, rows: np.ndarray) -> "ImageFiles":
        """Some of the images, by their indices."""
        files = [self.files[int(row)] for row in rows]
        return ImageFiles(self.folder, files, self.labels[rows], self.classes)


def load(
    folder: str | os.PathLike[str], *, classes: Sequence[str] | None = None, hold_out: bool = True
) -> Mapping[str, ImageFiles]:
    """Lists the images of a folder: `cats/1.jpg`, `dogs/2.jpg`, or `train/cats/1.jpg`, `test/cats/3.jpg`.

    No image is opened. Hidden files, and those of other kinds, are left out.

    Args:
      folder: a folder with a subfolder for each class; or with the subfolders `train` and optionally `test`
        and `validation`, each of which has a subfolder for each class.
      classes: the class names in the order of the labels. None means those of the training images, sorted.
        Needed where several computers have folders of their own, in which a class may be missing.
      hold_out: whether a folder without test images gets a test set from its training images.

    Returns:
      The sets `train` and `test`, and `validation` if it exists in addition to a test set. If there is
      neither, a fifth of the images of each class is the test set, the same in every run.

    Raises:
      Refused: there is no such folder, it has fewer than two classes, or there are test images of a class
        that has none for training.
    """
    root = home.expanded(os.fspath(folder))
    if not root.is_dir():
        raise Refused(
            f"{root} is not a folder; pass the folder that has a subfolder for each class"
        )
    parts = _parts(root)
    train = _listed(parts.pop("train", root), classes)
    others = {name: _listed(part, train.classes) for name, part in parts.items()}
    if not others and not hold_out:
        return {"train": train}
    if not others:
        held_out = split.held_out(train.labels, one_in=5, seed=0)
        # Every class must keep at least one training image.
        held_out &= np.isin(train.labels, train.labels[~held_out])
        if not held_out.any():
            raise Refused(f"{train.folder} has {len(train)} images: expected five for each class")
        train, others = (
            train.take(np.flatnonzero(~held_out)),
            {"test": train.take(np.flatnonzero(held_out))},
        )
    elif "test" not in others:
        others = {"test": others["validation"]}
    return {"train": train, **others}


def load_unlabelled(folder: str | os.PathLike[str]) -> Mapping[str, ImageFiles]:
    """Lists all images of a folder and its subfolders; every label is 0. No image is opened.

    Returns:
      `train`, and `test` with a fifth of the images, always the same.

    Raises:
      Refused: there is no such folder, or it has fewer than five images.
    """
    from jaxdist.tasks.image_classification import decoding

    root = home.expanded(os.fspath(folder))
    if not root.is_dir():
        raise Refused(f"{root} is not a folder; pass the folder of your images")
    files = [path[len(str(root)) + 1 :] for path in files_below(root) if decoding.is_image(path)]
    _check_decoders(root, files)
    listed = ImageFiles(root, files, np.zeros(len(files), np.int32), ["picture"])
    held_out = split.held_out(listed.labels, one_in=5, seed=0)
    if not held_out.any():
        raise Refused(f"{root} has {len(files)} images: expected five or more")
    return {
        "train": listed.take(np.flatnonzero(~held_out)),
        "test": listed.take(np.flatnonzero(held_out)),
    }


def _parts(root: Path) -> dict[str, Path]:
    """The folders `train`, `test` and `validation`; none unless `train` has subfolders of its own."""
    inside = {path.name.casefold(): path for path in _subfolders(root)}
    named = {
        part: next((inside[name] for name in names if name in inside), None)
        for part, names in PARTS.items()
    }
    parts = {part: path for part, path in named.items() if path and _subfolders(path)}
    if "train" not in parts:
        return {}
    for path in named.values():
        if path and path not in parts.values():
            _warn(f"{path} is not used: it has no subfolder for each class")
    return parts


def _listed(folder: Path, classes: Sequence[str] | None) -> ImageFiles:
    """The images of a split. Its classes are those given, or all that have images."""
    from jaxdist.tasks.image_classification import decoding

    files: list[str] = []
    names: list[str] = []
    others: list[str] = []
    subfolders = _subfolders(folder)
    for place in subfolders:
        pictures = []
        for path in files_below(place):
            file = place.name + path[len(str(place)) :]  # os.path.relpath takes much longer
            (pictures if decoding.is_image(path) else others).append(file)
        if not pictures:
            others.append(f"{place.name}/")
        files += pictures
        names += [_text(place.name)] * len(pictures)
    present = sorted({*names})
    known = present if classes is None else [_text(name) for name in classes]
    _check_classes(folder, subfolders, known, present)
    _check_decoders(folder, files)
    if others := [*map(_text, others)]:
        more = f" and {len(others) - 3} more" if len(others) > 3 else ""
        _warn(f"{folder}: items without images are left out: {', '.join(others[:3])}{more}")
    number = {name: i for i, name in enumerate(known)}
    return ImageFiles(folder, files, np.array([number[x] for x in names], np.int32), known)


def _check_decoders(folder: Path, files: Sequence[str]) -> None:
    from jaxdist.tasks.image_classification import decoding

    if heic := [*filter(decoding.lacks_decoder, files)]:
        raise Refused(
            f"{folder} has {len(heic)} images like {heic[0]}: pip install pillow-heif, and write in your "
            "config: import pillow_heif; pillow_heif.register_heif_opener()"
        )


def _check_classes(
    folder: Path, subfolders: list[Path], known: Sequence[str], present: Sequence[str]
) -> None:
    if unknown := [name for name in present if name not in known]:
        raise Refused(
            f"{folder} has images of {unknown[0]!r}: expected the classes {', '.join(known)}; rename that "
            "folder or move it away"
        )
    if len({*known}) == len(known) > 1:
        return
    if known and subfolders and (deeper := _subfolders(subfolders[0])):
        raise Refused(
            f"{folder} has only the class {known[0]!r}: if {deeper[0].name!r} is a class, pass "
            f"{subfolders[0]}"
        )
    names = f"the classes {', '.join(known)}" if known else "no subfolders with images"
    raise Refused(
        f"{folder} has {names}: expected a subfolder for each of two or more classes, as in "
        f"{folder}/cats/1.jpg and {folder}/dogs/2.jpg"
    )


def _subfolders(folder: Path) -> list[Path]:
    """The sorted subfolders of a folder, without hidden and system folders."""
    return [folder / entry.name for entry in list_folder(folder) if os.path.isdir(entry)]


def files_below(folder: Path) -> Iterator[str]:
    """The files below a folder in a fixed order, including those behind symbolic links."""
    return (match.path for match in find_files([folder]))


def _text(name: str) -> str:
    """Normalizes the Unicode form of a name, and escapes bytes that are not UTF-8."""
    name = os.fsencode(name).decode("utf-8", "backslashreplace")
    return unicodedata.normalize("NFC", name)


def _warn(text: str) -> None:
    warn(text, stacklevel=4)
