"""Loads data sets that TFDS has prepared, as arrays or example by example, without TensorFlow.

The files may be TFRecord, ArrayRecord or Parquet, on a disk or in object storage. They are only read:
indices, downloads and decoded arrays go into `~/.cache/jaxdist`.
"""

import fnmatch
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist import limits
from jaxdist.data.tfds_reading import arrays, split_checks
from jaxdist.data.tfds_reading.folder import Folder
from jaxdist.data.tfds_reading.streamed_batches import StreamedBatches
from jaxdist.errors import Refused
from jaxdist.storage import paths
from jaxdist.utils import result_warnings

__all__ = [
    "data_source",
    "directory",
    "find",
    "load",
    "open_split",
    "prepared",
    "stream",
    "check_overlap",
]

PREFIX = "tfds:"
INFO = "dataset_info.json"


def load(
    name: str,
    split: Any,
    *,
    features: Sequence[str] | None = None,
    data_dir: str | os.PathLike[str] | None = None,
) -> dict[str, Any]:
    """Loads a split of a prepared data set.

    The first call decodes every example, which takes seconds for 10,000 images, in one of several processes.
    Numeric arrays are cached, and mapped into memory: a process reads the rows that it uses, and the
    processes of a host share them. A `jd.ResultWarning` tells of labels that TFDS hides as -1.

    Args:
      name: `"tfds:mnist"`; with a config `"tfds:emnist/balanced"`, a version `"tfds:mnist:3.0.1"`.
      split: as TFDS writes it: `"train"`, `"test"`, `"train[:80%]"`, `"train+test"`, or one of the splits
        that `tfds.even_splits` returns.
      features: the features to load, such as `["text", "objects/label"]`. None loads all that a
        `jd.data.Stream` can batch, the numeric ones of a fixed shape, and names the others in a warning.
      data_dir: the folder or URL of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.

    Returns:
      Read-only arrays `[examples, ...]` in dicts that are nested like the features. In numeric arrays int64,
      the type of all TFDS labels, becomes int32 if the values fit; single numbers are int32, float64 or bool.
      Texts and features whose shape varies are arrays of objects in memory, with a `str`, an array or a list
      for each example.

    Raises:
      Refused: the data set is not prepared (the message shows the command), a file is damaged, the split or a
        feature does not exist, or the split is empty.
    """
    if isinstance(features, str):
        raise Refused(f"features={features!r}: expected a list; write features=[{features!r}]")
    names = list(features or ())
    folder = Folder(find(name, data_dir=data_dir), name)
    columns, left_out, hidden_labels, nesting = arrays.load_dense(folder, split, names)

    if left_out and names:
        columns |= arrays.load_objects(folder, split, list(left_out))
    elif left_out:
        listing = ", ".join(f"{feature} ({reason})" for feature, reason in left_out.items())
        result_warnings.warn(
            f"these features of {name} are left out: {listing}; name those that you want in features=[...]",
            stacklevel=2,
        )

    for label, count in hidden_labels.items():
        if count:
            result_warnings.warn(
                f"{label!r} is hidden (-1) in {count:,} of the {len(columns[label]):,} examples in the split "
                f"{split!r} of {name}; leave these out, or {split_checks.USE_LABELED_SPLIT}",
                stacklevel=2,
            )
    return _nest_columns(columns, nesting)


def _nest_columns(columns: dict[str, Any], nesting: dict[str, list[str]]) -> dict[str, Any]:
    tree: dict[str, Any] = {}
    for feature, (*parents, key) in nesting.items():
        if feature not in columns:
            continue
        node = tree
        for parent in parents:
            node = node.setdefault(parent, {})
        node[key] = columns[feature]
    return tree


def data_source(
    name: str, split: Any, *, decoders: Any = None, data_dir: str | os.PathLike[str] | None = None
) -> Any:
    """Opens a split as `tfds.data_source` does, but also in TFRecord files and in object storage.

    Args:
      name: see `load`.
      split: see `load`.
      decoders: TFDS decoders, to leave some features encoded.
      data_dir: see `load`.

    Returns:
      A sequence of examples, which TFDS decodes when they are read. It is a source for Grain, a data set for
      PyTorch's `DataLoader`, or the `file` of `jd.tasks.text`.

    Raises:
      Refused: see `load`.
    """
    return open_split(find(name, data_dir=data_dir), name, split, decoders=decoders)


def stream(
    name: str,
    split: Any,
    function: Callable[[Any, np.random.Generator], Any],
    *,
    workers: int | None = None,
    batch_size: int,
    seed: int = 0,
    decoders: Any = None,
    data_dir: str | os.PathLike[str] | None = None,
    open_shards: int | None = None,
) -> Any:
    """Streams a large split of TFRecord or ArrayRecord files, also from a bucket (docs/scale/streaming.md).

    A host fetches only the shards of its own examples, into a cache of limited size. Each example comes once
    in an epoch, and the batches depend only on the arguments and the step.

    Args:
      name: see `load`.
      split: see `load`.
      function: `function(example, rng)` turns an example, as `data_source` returns it, into arrays of fixed
        shapes. It runs in a process on each core; see `jd.data.map_examples`.
      workers: the number of workers, for batches `[workers, examples, ...]`. None gives global batches.
      batch_size: the examples of a step; with `workers`, those of each worker.
      seed: the seed of the order and of `rng`.
      decoders: TFDS decoders, to leave some features encoded.
      data_dir: see `load`.
      open_shards: the most shards that all workers together read at a time. More of them mix the examples
        better, and need a larger cache. None means up to 64, but at least 4 for each worker.

    Returns:
      A stream for a `Task`, with `batch(step)`, and with the steps of an epoch as `epoch_steps`.

    Raises:
      Refused: see `load`.
    """
    from jaxdist.data.global_streams import GlobalBatches  # These import JAX.
    from jaxdist.data.tfds_reading.example_stream import ExampleStream

    path = find(name, data_dir=data_dir)
    source = open_split(path, name, split, decoders=decoders, streaming=True)
    batches = StreamedBatches(
        source.data_source,
        workers=1 if workers is None else workers,
        batch_size=batch_size,
        seed=seed,
        open_shards=open_shards,
    )
    examples = ExampleStream(source, batches, function, seed=seed)
    return GlobalBatches(examples) if workers is None else examples


def check_overlap(
    name: str, *, train: Any, test: Any, data_dir: str | os.PathLike[str] | None = None
) -> None:
    """Raises `jd.Refused` if two splits share examples, as `"train"` and `"train[90%:]"` do.

    It compares their positions in the files, and reads no example.

    Args:
      name: see `load`.
      train: the training split.
      test: the test split.
      data_dir: see `load`.
    """
    split_checks.check_overlap(Folder(find(name, data_dir=data_dir), name), train, test)


def find(name: str, *, data_dir: str | os.PathLike[str] | None = None) -> Path:
    """The folder of a prepared data set; the default config and the newest version unless the name has them.

    Raises:
      Refused: the data set is not prepared. The message shows the command that prepares it.
    """
    folder, version = _parse(name)
    root = directory(data_dir)
    if paths.exists(root / INFO):
        raise Refused(
            f"{root} is the folder of one version of a data set: expected the folder of all data sets, which "
            f"has {folder.partition('/')[0]} in it"
        )
    if not _versions(root / folder):
        folder += _find_default_config(root / folder)

    versions = sorted(_versions(root / folder), key=lambda p: [int(n) for n in p.name.split(".")])
    versions = [p for p in versions if fnmatch.fnmatchcase(p.name, version or "*")]
    if not versions:
        configs = [p.name for p in _folders(root / folder) if _versions(p)]
        if configs and not version:
            raise Refused(
                f"{name} is prepared with the configs {', '.join(configs)}: "
                f"write {PREFIX}{folder}/{configs[0]}"
            )
        if _versions(root):
            raise Refused(
                f"{root} is the folder of one data set: expected the folder of all data sets, which has "
                f"{folder.partition('/')[0]} in it"
            )
        if paths.is_remote(root):
            raise Refused(
                f"{name} is not prepared in {root}: copy its folder to {root / folder}, or correct that URL"
            )
        where = "" if data_dir is None else f" --data-dir {root}"
        short = name.removeprefix(PREFIX)
        extra = "" if short == "digits" else "pip install 'jaxdist[prepare]' and "
        raise Refused(
            f"{name} is not prepared in {root}: run {extra}jaxdist data prepare {short}{where}, or "
            "set TFDS_DATA_DIR to the folder that has it"
        )
    return versions[-1]


def _find_default_config(folder: Path) -> str:
    """The suffix "/CONFIG" that TFDS gives a name without a config; empty if that one is not prepared."""
    file = folder / ".config" / "metadata.json"
    if not paths.exists(file):
        return ""
    config = limits.parsed_json(paths.read(file), file).get("default_config_name")
    return f"/{config}" if config and _versions(folder / config) else ""


def directory(data_dir: str | os.PathLike[str] | None = None) -> Path:
    """The folder of all prepared data sets."""
    given = data_dir or os.environ.get("TFDS_DATA_DIR") or "~/tensorflow_datasets"
    is_url = "://" in str(given)
    return paths.folder(str(given)) if is_url else paths.folder(os.fspath(given)).absolute()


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
    if not re.fullmatch(r"[\d.*]*", version):
        raise Refused(
            f"{name!r} has {version!r} in place of a version such as 3.0.1 or 3.*.*; a split is not part of "
            "the name"
        )
    if any(part in ("", ".", "..") for part in parts):
        raise Refused(f"{name!r} has no valid config: write {PREFIX}emnist/balanced")
    return folder, version


def _folders(path: Path) -> list[Path]:
    if not paths.is_folder(path):
        return []
    return sorted(entry for entry in paths.children(path) if paths.is_folder(entry))


def _versions(path: Path) -> list[Path]:
    """The completely prepared versions of a data set."""
    return [
        p
        for p in _folders(path)
        if all(part.isdecimal() for part in p.name.split(".")) and paths.exists(p / INFO)
    ]


def open_split(
    path: Path, name: str, split: Any, *, decoders: Any = None, streaming: bool = False
) -> Any:
    """The examples of a split by index, decoded when they are read.

    Args:
      path: the result of `find(name)`.
      name: the name of the data set, for messages.
      split: as in `load`.
      decoders: TFDS decoders, to leave some features encoded.
      streaming: fetches a shard only while it is read, so the examples must be read shard by shard.

    Raises:
      Refused: the split does not exist or is empty.
    """
    from jaxdist.data.tfds_reading import description  # importing TFDS takes seconds

    folder = Folder(paths.folder(path), name)
    return description.open_source(folder, split, decoders=decoders, streaming=streaming)
