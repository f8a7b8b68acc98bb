"""Loads data sets that TFDS has prepared as arrays, and caches the decoded arrays on disk.

Reading array_record needs no TensorFlow; `data/preparing.py` prepares the data sets. Importing TFDS takes
seconds, so it is imported only to decode a data set for the first time.
"""

import contextlib
import logging
import os
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

import numpy as np

from jaxdist import error_texts, limits, patches
from jaxdist.errors import Refused
from jaxdist.storage import home
from jaxdist.storage.array_cache import cached

PREFIX = "tfds:"
ARRAYS = "jaxdist_arrays"
INFO = "dataset_info.json"


def load(
    name: str,
    split: str,
    *,
    features: Sequence[str] | None = None,
    data_dir: str | os.PathLike[str] | None = None,
) -> dict[str, np.ndarray]:
    """Loads a split of a prepared data set.

    The first call decodes every example, which takes seconds for 10,000 images, in one of several processes.
    The arrays are cached in the folder of the data set, and mapped into memory: a process reads the rows that
    it uses, and the processes of a host share them.

    Args:
      name: `"tfds:mnist"`; with a config `"tfds:emnist/balanced"`, a version `"tfds:mnist:3.0.1"`.
      split: as TFDS writes it: `"train"`, `"test"`, `"train[:80%]"`, `"train[1000:]"`, `"train+test"`.
      features: the features to load; None loads all numeric features of a fixed shape.
      data_dir: the folder of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.

    Returns:
      Read-only arrays by feature, `[examples, ...]`. int64, the type of all TFDS labels, becomes int32.

    Raises:
      Refused: the data set is not prepared as array_record (the message shows the command), the split or a
        feature does not exist, or the split is empty.
    """
    path = find(name, data_dir=data_dir)
    kept = path / ARRAYS / quote(split, safe="")
    released = path / ARRAYS / f"{quote(split, safe='')}.npz"
    arrays = cached(kept, lambda: _read_old_cache(released) or _decode(path, name, split))
    missing = [feature for feature in features or () if feature not in arrays]
    if missing:
        raise Refused(
            f"{name} has no numeric feature {missing[0]!r} of a fixed shape: "
            f"write one or more of {', '.join(sorted(arrays))}"
        )
    return {feature: arrays[feature] for feature in features or arrays}


def find(name: str, *, data_dir: str | os.PathLike[str] | None = None) -> Path:
    """The folder of a prepared data set; the newest version unless the name has one.

    Raises:
      Refused: the data set is not prepared, or in a format that only TensorFlow can read. The message shows
        the command that prepares it.
    """
    folder, version = _parse(name)
    root = directory(data_dir)
    versions = sorted(_versions(root / folder), key=lambda p: [int(n) for n in p.name.split(".")])
    versions = [p for p in versions if version in ("", p.name)]
    if not versions:
        configs = [p.name for p in _folders(root / folder) if _versions(p)]
        if configs and not version:
            raise Refused(
                f"{name} is prepared with the configs {', '.join(configs)}: "
                f"write {PREFIX}{folder}/{configs[0]}"
            )
        where = "" if data_dir is None else f" --data-dir {root}"
        short = name.removeprefix(PREFIX)
        extra = "" if short == "digits" else "pip install 'jaxdist[prepare]' and "
        raise Refused(
            f"{name} is not prepared in {root}: run {extra}jaxdist data prepare {short}{where}, or "
            "set TFDS_DATA_DIR to the folder that has it"
        )
    path = versions[-1]
    kind = limits.parsed_json((path / INFO).read_bytes(), path / INFO).get("fileFormat", "tfrecord")
    if kind != "array_record":
        raise Refused(
            f"{path} is prepared as {kind}, which only TensorFlow can read: keep it, and prepare a copy in "
            'another folder with file_format="array_record"'
        )
    return path


def directory(data_dir: str | os.PathLike[str] | None = None) -> Path:
    """The folder of all prepared data sets."""
    given = data_dir or os.environ.get("TFDS_DATA_DIR") or "~/tensorflow_datasets"
    return home.expanded(os.fspath(given)).absolute()


def prepared(data_dir: str | os.PathLike[str] | None = None) -> list[str]:
    """The names of all prepared data sets, as `load` takes them.

    Example:
      >>> prepared("/nowhere")
      []
    """
    root = directory(data_dir)
    sets = [p for p in _folders(root) if p.name != "downloads"]
    sets += [config for each in sets for config in _folders(each)]
    return sorted(
        f"{PREFIX}{folder.relative_to(root).as_posix()}:{version.name}"
        for folder in sets
        for version in _versions(folder)
    )


def _parse(name: str) -> tuple[str, str]:
    """Splits `tfds:mnist:3.0.1` into folder and version, which may be empty."""
    folder, _, version = name.removeprefix(PREFIX).partition(":")
    parts = folder.split("/")
    if (
        not name.startswith(PREFIX)
        or len(parts) > 2
        or not all(p.isidentifier() for p in parts[:1])
    ):
        raise Refused(f"{name!r} is not a data set: write {PREFIX}mnist or {PREFIX}mnist:3.0.1")
    if any(part in ("", ".", "..") for part in parts):
        raise Refused(f"{name!r} has no valid config: write {PREFIX}emnist/balanced")
    return folder, version


def _folders(path: Path) -> list[Path]:
    return sorted(p for p in path.iterdir() if p.is_dir()) if path.is_dir() else []


def _versions(path: Path) -> list[Path]:
    """The completely prepared versions of a data set."""
    return [
        p
        for p in _folders(path)
        if (p / INFO).is_file() and all(part.isdecimal() for part in p.name.split("."))
    ]


def open_split(path: Path, name: str, split: str, *, decoders: Any = None) -> Any:
    """The examples of a split by index, decoded when they are read.

    Args:
      path: the result of `find(name)`.
      name: the name of the data set, for messages.
      split: as in `load`.
      decoders: TFDS decoders, to leave some features encoded.

    Raises:
      Refused: the split does not exist or is empty.
    """
    import tensorflow_datasets as tfds

    builder: Any = tfds.builder_from_directory(path)
    sizes = ", ".join(f"{part} ({info.num_examples})" for part, info in builder.info.splits.items())
    try:
        with _quiet():
            source = builder.as_data_source(split=split, decoders=decoders)
            len(source)
    except ValueError as error:
        message = " ".join(str(error).split())
        if error_texts.search(error_texts.EMPTY_SPLIT, error):
            message = "it has no examples"
        raise Refused(f"split={split!r} of {name}: {message}; there are: {sizes}") from None
    return source


def _read_old_cache(file: Path) -> dict[str, np.ndarray]:
    """The arrays in a cache of release 357d14c; empty if there is none, or its checksums do not match."""
    try:
        with np.load(file, allow_pickle=False) as arrays:
            return {name.removeprefix("feature "): arrays[name] for name in arrays}
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile):
        return {}


def _decode(path: Path, name: str, split: str) -> dict[str, np.ndarray]:
    source = open_split(path, name, split)
    count = len(source)
    with _quiet():
        first = source[0] if count else {}
    arrays = {}
    for feature, value in first.items():
        value = np.asarray(value)
        if value.dtype.kind in "biuf":
            arrays[feature] = np.empty((count, *value.shape), value.dtype)
    for begin in range(0, count, 256):
        rows = range(begin, min(begin + 256, count))
        for row, example in zip(rows, source.__getitems__(list(rows)), strict=True):
            for feature in [f for f, a in arrays.items() if np.shape(example[f]) != a.shape[1:]]:
                del arrays[feature]  # the shape varies, for example of sentences and photographs
            for feature, array in arrays.items():
                array[row] = example[feature]
    return {feature: _narrow(array) for feature, array in arrays.items()}


def _narrow(array: np.ndarray) -> np.ndarray:
    """Converts int64 to int32, as JAX would, if all values fit."""
    limits = np.iinfo(np.int32)
    if array.dtype == np.int64 and limits.min <= array.min() and array.max() <= limits.max:
        return array.astype(np.int32)
    return array


def _quiet() -> contextlib.AbstractContextManager[None]:
    """Silences a recommendation to install OpenCV, which TFDS logs for every image."""
    return patches.log_filter("absl", lambda record: record.levelno >= logging.ERROR)
