"""Finds test images that are copies of training images."""

import contextlib
import hashlib
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from jaxdist.tasks.image_classification import decoding
from jaxdist.tasks.overlap import warn_of_overlap

# Of more test images, evenly spread ones are compared. Of more training images, only those with their names.
TEST_IMAGES = 1000
TRAINING_IMAGES = 5000


def warn_of_copies(
    train_folder: Path, train_files: Sequence[str], test_folder: Path, test_files: Sequence[str]
) -> None:
    """Warns of test files with the content of a training file. It reads only files of equal sizes."""
    test_files = test_files[:: 1 + len(test_files) // TEST_IMAGES]
    if len(train_files) > TRAINING_IMAGES:
        paths = set(test_files)
        names = set(map(os.path.basename, test_files))
        train_files = [file for file in train_files if os.path.basename(file) in names]
        train_files = sorted(train_files, key=lambda file: file not in paths)[:TRAINING_IMAGES]

    train = _group_by_size(train_folder / file for file in train_files)
    test = _group_by_size(test_folder / file for file in test_files)
    copies: list[Path] = []
    for size in train.keys() & test.keys():
        with contextlib.suppress(OSError):  # Decoding reports a file that cannot be read.
            trained = set(map(_hash_file, train[size]))
            copies += [file for file in test[size] if _hash_file(file) in trained]
    # Failed downloads are equal too, but are left out of both sets.
    copies = [*filter(_is_readable, copies)]
    if copies:
        warn_of_overlap(f"at least {len(copies):,} test images, such as {min(copies)},")


def _is_readable(file: Path) -> bool:
    try:
        decoding.square(file, lambda width, height: (0, 0, width, height), side=1)
    except decoding.Unreadable:
        return False
    return True


def _group_by_size(files: Iterable[Path]) -> dict[int, list[Path]]:
    groups: dict[int, list[Path]] = {}
    for file in filter(os.path.isfile, files):
        groups.setdefault(file.stat().st_size, []).append(file)
    return groups


def _hash_file(file: Path) -> bytes:
    with file.open("rb") as handle:
        return hashlib.file_digest(handle, "sha256").digest()
