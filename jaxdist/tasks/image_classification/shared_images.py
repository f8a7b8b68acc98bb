"""Keeps copies of an image on one side of a split, and finds them in the splits of a user."""

import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from jaxdist.data import split
from jaxdist.tasks import copies
from jaxdist.tasks.overlap import warn_of_overlap

# Of more test images, evenly spread ones are compared. Of more training images, only those with their names.
TEST_IMAGES = 1000
TRAINING_IMAGES = 5000


def hold_out_images(folder: Path, files: Sequence[str], labels: np.ndarray) -> np.ndarray:
    """Marks a fifth of the images of each class for testing. Equal files are on one side."""
    originals = copies.find_equal_files([os.path.join(folder, file) for file in files])
    return copies.hold_out_with_copies(
        originals, labels, lambda rows: split.held_out(labels[rows], one_in=5, seed=0)
    )


def warn_of_copies(
    train_folder: Path, train_files: Sequence[str], test_folder: Path, test_files: Sequence[str]
) -> None:
    """Warns of test files with the content of a training file."""
    test_files = test_files[:: 1 + len(test_files) // TEST_IMAGES]
    if len(train_files) > TRAINING_IMAGES:
        tested = set(test_files)
        names = set(map(os.path.basename, test_files))
        train_files = [file for file in train_files if os.path.basename(file) in names]
        train_files = sorted(train_files, key=lambda file: file not in tested)[:TRAINING_IMAGES]

    paths = [train_folder / file for file in train_files] + [
        test_folder / file for file in test_files
    ]
    originals = copies.find_equal_files(paths)
    rows = range(len(train_files), len(paths))
    # Failed downloads are equal too, but are left out of both sets.
    shared = [paths[i] for i in rows if originals[i] < len(train_files) and _is_readable(paths[i])]
    if shared:
        warn_of_overlap(f"at least {len(shared):,} test images, such as {min(shared)},")


def _is_readable(file: Path) -> bool:
    from jaxdist.tasks.image_classification import decoding

    try:
        decoding.square(file, lambda width, height: (0, 0, width, height), side=1)
    except decoding.Unreadable:
        return False
    return True
