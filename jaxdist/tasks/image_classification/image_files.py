"""Folders of images with one subfolder for each class."""

import os
import re
import unicodedata
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.data import split_names
from jaxdist.data.readers import data_folders
from jaxdist.data.readers.file_search import find_files, list_folder, list_names
from jaxdist.data.readers.held_out_files import mark_untested
from jaxdist.errors import Refused
from jaxdist.storage import home
from jaxdist.tasks.image_classification.shared_images import hold_out_images
from jaxdist.utils.result_warnings import warn

__all__ = ["ImageFiles", "load", "load_unlabelled"]

MASKS = re.compile(r"masks?|segmentations?|segmented", re.IGNORECASE)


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

    def take(self, rows: np.ndarray) -> ImageFiles:
        """Some of the images, by their indices."""
        files = [self.files[int(row)] for row in rows]
        return ImageFiles(self.folder, files, self.labels[rows], self.classes)


def load(
    folder: str | os.PathLike[str], *, classes: Sequence[str] | None = None, hold_out: bool = True
) -> Mapping[str, ImageFiles]:
    """Lists the images of a folder: `cats/1.jpg`, `dogs/2.jpg`, or `train/cats/1.jpg`, `test/cats/3.jpg`.

    No image is decoded. Hidden files, and those of other kinds, are left out.

    Args:
      folder: a folder with a subfolder for each class; or with the subfolders `train` and optionally `test`
        and `validation`, each of which has a subfolder for each class. Names such as `training_set`,
        `seg_test` and `eval` count too. A single subfolder around all these, as in an archive, is skipped.
      classes: the class names in the order of the labels. None means those of the training images, sorted.
        Needed where several computers have folders of their own, in which a class may be missing.
        It also permits folders that are named like test data or like masks.
      hold_out: whether a folder without test images gets a test set from its training images.

    Returns:
      The sets `train` and `test`, and `validation` if it exists in addition to a test set. If there is
      neither, a fifth of the images of each class is the test set, the same in every run, and equal files
      are on one side.

    Raises:
      Refused: there is no such folder, it has fewer than two classes, or there are test images of a class
        that has none for training.
    """
    root = home.expand_home(os.fspath(folder))
    if not root.is_dir():
        raise Refused(
            f"{root} is not a folder; pass the folder that has a subfolder for each class"
        )
    root = _skip_wrappers(root, [_text(name) for name in classes or ()])
    parts = _find_splits(root, classes)
    train = _listed(parts.pop("train", root), classes)
    if classes is None:
        _check_shared_subfolders(train)
    others = {name: _listed(part, train.classes) for name, part in parts.items()}
    if others:
        train = _drop_tested(train, others.values())
    if not others and not hold_out:
        return {"train": train}
    if not others:
        held_out = hold_out_images(train.folder, train.files, train.labels)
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
    """Lists all images of a folder and its subfolders; every label is 0. No image is decoded.

    Returns:
      `train` and `test`. If the folder has only subfolders that are named like splits, these are the two.
      Otherwise `test` has a fifth of the images, always the same.

    Raises:
      Refused: there is no such folder, or it has fewer than five images.
    """
    from jaxdist.tasks.image_classification import decoding

    root = home.expand_home(os.fspath(folder))
    if not root.is_dir():
        raise Refused(f"{root} is not a folder; pass the folder of your images")
    if not any(decoding.is_image(entry.path) for entry in list_folder(root)):
        root = _skip_wrappers(root, ())
    files = [path[len(str(root)) + 1 :] for path in files_below(root) if decoding.is_image(path)]
    _check_decoders(root, files)
    listed = ImageFiles(root, files, np.zeros(len(files), np.int32), ["picture"])
    splits = _select_named_splits(listed)
    if splits:
        return splits | {"train": _drop_tested(splits["train"], [splits["test"]])}

    held_out = hold_out_images(root, files, listed.labels)
    if not held_out.any():
        raise Refused(f"{root} has {len(files)} images: expected five or more")
    return {
        "train": listed.take(np.flatnonzero(~held_out)),
        "test": listed.take(np.flatnonzero(held_out)),
    }


def _drop_tested(train: ImageFiles, tests: Iterable[ImageFiles]) -> ImageFiles:
    """Leaves out the training images that a link makes test images too."""
    test_paths = (os.path.join(part.folder, file) for part in tests for file in part.files)
    paths = [os.path.join(train.folder, file) for file in train.files]
    return train.take(np.flatnonzero(mark_untested(paths, test_paths)))


def _select_named_splits(images: ImageFiles) -> dict[str, ImageFiles]:
    """The training and the test images, if every image is in the folder of a split; else empty."""
    owners = np.array([file.partition("/")[0] for file in images.files])
    names = np.unique(owners).tolist()
    folders = data_folders.find_split_folders(names)
    is_nested = all("/" in file for file in images.files)
    if len(names) < 2 or len(folders) < len(names) or not is_nested:
        return {}

    if len(folders) > 2:
        _warn(
            f"{images.folder / folders['validation']} is not used: {folders['test']} is the test set"
        )
    chosen = {"train": folders["train"], "test": folders.get("test") or folders["validation"]}
    return {part: images.take(np.flatnonzero(owners == name)) for part, name in chosen.items()}


def _skip_wrappers(root: Path, classes: Sequence[str]) -> Path:
    """Descends through single subfolders that have no images of their own, and are no split or class."""
    from jaxdist.tasks.image_classification import decoding

    inner = _unwrap(root, classes)
    if inner == root or inner.name.casefold() in data_folders.PLAIN_FOLDERS:
        return root
    if any(decoding.is_image(entry.path) for entry in list_folder(inner)):
        return root
    return _skip_wrappers(inner, classes)


def _find_splits(root: Path, classes: Sequence[str] | None) -> dict[str, Path]:
    """The folder with the classes of each split; empty if the subfolders of `root` are classes."""
    inside = _subfolders(root)
    declared_classes = [_text(name) for name in classes or ()]
    plain_names = [x.name for x in inside if x.name.casefold() in data_folders.PLAIN_FOLDERS]
    others = [
        x.name
        for x in inside
        if x.name not in plain_names and _text(x.name) not in declared_classes
    ]

    plain = _select_splits(root, plain_names, declared_classes)
    if plain:  # A folder such as test_images/unknown has no labels.
        class_names = declared_classes or _list_classes(plain["train"])
        others = [
            x for x in others if {*_list_classes(_unwrap(root / x, class_names))} <= {*class_names}
        ]
    splits = _select_splits(root, plain_names + others, declared_classes)

    if splits:
        class_names = declared_classes or _list_classes(splits["train"])
        splits = {
            part: path
            for part, path in splits.items()
            if part == "train" or not _is_unlabelled(path, class_names)
        }
        _warn_of_unused(root, splits, class_names)
    elif not declared_classes:
        _check_splits_as_classes(root)
    return splits


def _select_splits(root: Path, names: list[str], classes: Sequence[str]) -> dict[str, Path]:
    """The splits among some subfolders; empty unless the training split has subfolders of its own."""
    named = data_folders.find_split_folders(names)
    folders = {part: root / name for part, name in named.items() if _subfolders(root / name)}
    if "train" not in folders:
        return {}
    class_names = classes or _list_classes(_unwrap(folders["train"], classes))
    return {part: _unwrap(folder, class_names) for part, folder in folders.items()}


def _list_classes(folder: Path) -> list[str]:
    return [_text(path.name) for path in _subfolders(folder)]


def _unwrap(folder: Path, classes: Sequence[str]) -> Path:
    """Descends into a single subfolder that is no class, such as seg_train/seg_train of an archive."""
    inside = _subfolders(folder)
    is_wrapper = len(inside) == 1 and _text(inside[0].name) not in classes
    return inside[0] if is_wrapper and _subfolders(inside[0]) else folder


def _is_unlabelled(folder: Path, classes: Sequence[str]) -> bool:
    """Whether the only subfolder is no class, as in test/unknown."""
    inside = _list_classes(folder)
    return len(inside) == 1 and inside[0] not in classes


def _warn_of_unused(root: Path, splits: Mapping[str, Path], classes: Sequence[str]) -> None:
    used = [path.relative_to(root).parts[0] for path in splits.values()]
    for path in _subfolders(root):
        if path.name in used:
            continue
        inner = _unwrap(path, classes)
        if not _subfolders(path):
            _warn(f"{path} is not used: it has no subfolder for each class")
        elif _is_unlabelled(inner, classes):
            _warn(
                f"{path} is not used: its only subfolder {_list_classes(inner)[0]!r} is not a class"
            )
        else:
            _warn(f"{path} is not used: the splits are {', '.join(used)}")


def _check_splits_as_classes(root: Path) -> None:
    """Rejects classes named like test data that have subfolders or are a pair like train and test."""
    names = [path.name for path in _subfolders(root)]
    suspects = [name for name in names if split_names.name_folder_split(name) != "other"]
    if len(data_folders.find_split_folders(names)) < 2:
        suspects = [name for name in suspects if _subfolders(root / name)]
    if _has_test_data(suspects) and len(names) > 1:
        raise Refused(
            f"{root}: folders that are named like splits would be classes: {list_names(suspects, 3)}; "
            "arrange splits as train/cats/1.jpg and test/cats/2.jpg, or name all classes in classes=(...)"
        )


def _check_shared_subfolders(images: ImageFiles) -> None:
    """Rejects classes that all have the same subfolders, if these are splits, or if there are masks."""
    shared: set[str] = set()
    paths = (file.split("/") for file in images.files)
    for _, paths_of_class in groupby(paths, key=lambda path: path[0]):
        subfolders = {_text(path[1]) for path in paths_of_class if len(path) > 2}
        if len(subfolders) < 2 or (shared and subfolders != shared):
            return
        shared = subfolders

    if _has_test_data(shared) or any(map(MASKS.fullmatch, [*shared, *images.classes])):
        raise Refused(
            f"{images.folder}: the classes {list_names(images.classes, 3)} all have the subfolders "
            f"{list_names(sorted(shared), 3)}, whose images are mixed; "
            f"if these are the real classes, pass a folder such as {images.folder / images.classes[0]}; if "
            "they are splits, arrange them as train/cats/1.jpg and test/cats/2.jpg; if some hold masks, move "
            "those away; if you mean to mix them, name all classes in classes=(...)"
        )


def _has_test_data(folders: Iterable[str]) -> bool:
    return any(split_names.name_folder_split(x) in ("test", "validation") for x in folders)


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
