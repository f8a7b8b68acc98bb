"""Keeps copies of an image on one side of a split, also in the splits of a user."""

import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from jaxdist.data import split
from jaxdist.errors import Refused
from jaxdist.tasks import copies
from jaxdist.utils.data_choices import keep_held_out
from jaxdist.utils.result_warnings import warn

# A sample decides whether all files are compared. Of more test images it has evenly spread ones, and of more
# training images only those with their names.
TEST_IMAGES = 1000
TRAINING_IMAGES = 5000


def hold_out_images(folder: Path, files: Sequence[str], labels: np.ndarray) -> np.ndarray:
    """Marks a fifth of the images of each class for testing. Equal files are on one side."""
    originals = copies.find_equal_files([os.path.join(folder, file) for file in files])
    is_test = copies.hold_out_with_copies(
        originals, labels, lambda rows: split.held_out(labels[rows], one_in=5, seed=0)
    )
    return keep_held_out("held-out images", list(files), is_test)


def list_untested(
    train_folder: Path, train_files: Sequence[str], test_folder: Path, test_files: Sequence[str]
) -> np.ndarray:
    """The indices of the training files that are no copies of test files.

    Raises:
      Refused: all of them are copies.
    """
    rows = np.arange(len(train_files))
    train_sample, test_sample = _draw_samples(train_files, test_files)
    if not _mark_copies(train_folder, train_sample, test_folder, test_sample).any():
        return rows

    is_copy = _mark_copies(train_folder, train_files, test_folder, test_files)
    example = train_folder / train_files[int(is_copy.argmax())]
    found = f"{is_copy.sum():,} training images, such as {example}, are copies of test images"
    if is_copy.all():
        raise Refused(
            f"all {found}: give other test images, or none, so that training images are held out"
        )
    warn(f"{found}, and are left out")
    return rows[~is_copy]


def _draw_samples(
    train_files: Sequence[str], test_files: Sequence[str]
) -> tuple[Sequence[str], Sequence[str]]:
    test_files = test_files[:: 1 + len(test_files) // TEST_IMAGES]
    if len(train_files) > TRAINING_IMAGES:
        tested = set(test_files)
        names = set(map(os.path.basename, test_files))
        train_files = [file for file in train_files if os.path.basename(file) in names]
        train_files = sorted(train_files, key=lambda file: file not in tested)[:TRAINING_IMAGES]
    return train_files, test_files


def _mark_copies(
    train_folder: Path, train_files: Sequence[str], test_folder: Path, test_files: Sequence[str]
) -> np.ndarray:
    """Marks the training files with the content of a test file."""
    paths = [test_folder / file for file in test_files]
    paths += [train_folder / file for file in train_files]
    originals = copies.find_equal_files(paths)[len(test_files) :]
    tested = np.unique(originals[originals < len(test_files)]).tolist()
    # Failed downloads are equal too, but are left out of both sets.
    return np.isin(originals, [index for index in tested if _is_readable(paths[index])])


def _is_readable(file: Path) -> bool:
    from jaxdist.tasks.image_classification import decoding

    try:
        decoding.square(file, lambda width, height: (0, 0, width, height), side=1)
    except decoding.Unreadable:
        return False
    return True
