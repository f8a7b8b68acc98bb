"""Holds out windows from the end of each file, where the end of all data would take most of one file."""

from collections.abc import Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np

from jaxdist.data.readers.file_search import list_names
from jaxdist.utils.data_choices import keep_indices
from jaxdist.utils.result_warnings import warn

TEST_ROWS = 1024  # the most windows that are held out of a source, and evaluated by default


class FileSpans(NamedTuple):
    """Where files lie in a sequence of tokens.

    Attributes:
      names: the files.
      bounds: int [files + 1], the position of each file's first token, and the number of all tokens.
    """

    names: Sequence[str]
    bounds: np.ndarray

    def find_starved(self, trained_tokens: int) -> list[str]:
        """The files of which less than half is among the first tokens."""
        if len(self.names) < 2:
            return []
        trained = np.diff(np.minimum(self.bounds, trained_tokens))
        return list(compress(self.names, 2 * trained < np.diff(self.bounds)))


class Split(NamedTuple):
    """Training windows and held-out windows.

    Attributes:
      offset: the position at which window 0 begins.
      held_out: the sorted indices of the held-out windows.
      training_size: the number of the other windows.
    """

    offset: int
    held_out: np.ndarray
    training_size: int

    def locate_training(self, rows: np.ndarray) -> np.ndarray:
        """The window of each training row.

        >>> Split(0, np.array([1, 2, 5]), 4).locate_training(np.arange(4)).tolist()
        [0, 3, 4, 6]
        """
        rows_before = self.held_out - np.arange(len(self.held_out))
        return rows + rows_before.searchsorted(rows, side="right")


def split_files(
    files: FileSpans, context: int, *, training_size: int, may_shift: bool
) -> Split | None:
    """A split that trains on every file; None if the first `training_size` windows are to be trained on.

    The tokens that fill no window are the last ones. With `may_shift` they are the first ones, if that saves
    a short last file.
    """
    windows = (int(files.bounds[-1]) - 1) // context
    offset_and_windows = np.zeros(0, np.int64)
    if files.find_starved(training_size * context + 1):
        offset_and_windows = _choose_split(files, context, training_size, may_shift=may_shift)
    offset_and_windows = keep_indices(
        "held-out windows",
        (files.bounds.tolist(), int(context), int(training_size)),
        offset_and_windows,
        count=max(windows, context) + 1,
    )
    if not len(offset_and_windows):
        return None
    held_out = offset_and_windows[1:]
    return Split(int(offset_and_windows[0]), held_out, windows - len(held_out))


def _choose_split(
    files: FileSpans, context: int, training_size: int, *, may_shift: bool
) -> np.ndarray:
    """The offset of a split, followed by its held-out windows."""
    windows, leftover = divmod(int(files.bounds[-1]) - 1, context)
    sizes = np.diff(files.bounds)
    offset = leftover if may_shift and sizes[-1] < 2 * leftover < sizes[0] else 0
    bounds = np.clip(files.bounds - offset, 0, windows * context)
    held_out = _choose_windows(bounds, context, count=min(TEST_ROWS, windows - training_size))

    first_windows = bounds[:-1] // context
    end_windows = -(-bounds[1:] // context)
    held_counts = held_out.searchsorted(end_windows) - held_out.searchsorted(first_windows)
    is_lost = (held_counts == end_windows - first_windows) & (sizes > 0)
    if is_lost.any():
        lost = list(compress(files.names, is_lost))
        warn(
            f"files that are too short to be split into rows of {context:,} tokens are not trained on: "
            f"{list_names(lost, 5)}; write a smaller context, or name other files in held_out="
        )
    return np.append(offset, held_out)


def _choose_windows(bounds: np.ndarray, context: int, *, count: int) -> np.ndarray:
    """Takes the last windows inside of each file, in proportion to its size and at most half of it."""
    if not count:
        return np.zeros(0, np.int64)
    first_windows = -(-bounds[:-1] // context)
    end_windows = bounds[1:] // context
    available = np.clip(end_windows - first_windows, 0, np.diff(bounds) // (2 * context))
    total = int(available.sum())
    if 2 * total < count:  # Most files are shorter than two windows.
        return (2 * np.arange(count) + 1) * end_windows[-1] // (2 * count)

    cumulative = np.rint(np.cumsum(available) * min(1, count / total)).astype(np.int64)
    counts = np.diff(cumulative, prepend=0)
    return np.repeat(end_windows - cumulative, counts) + np.arange(cumulative[-1])
