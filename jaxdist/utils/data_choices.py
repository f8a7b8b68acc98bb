"""The files and the held-out examples that the readers choose, which a run records and keeps for life.

A choice is stored as indices under a digest of its candidates. So a record names no file and no row, and
other candidates, such as a folder with one more file, get a new choice.
"""

import base64
import contextlib
import contextvars
import hashlib
import itertools
import zlib
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from jaxdist.errors import Refused

Choices = Mapping[str, str]

# The choices of a stored run, and those that have been made so far.
_choices = contextvars.ContextVar[tuple[Choices, dict[str, str]]]("choices")


@contextlib.contextmanager
def repeat_choices(stored: Choices) -> Iterator[Choices]:
    """Lets the readers of a block repeat some choices. Yields all that they make."""
    made: dict[str, str] = {}
    token = _choices.set((stored, made))
    try:
        yield made
    finally:
        _choices.reset(token)


def keep_indices(topic: str, candidates: object, chosen: np.ndarray, *, count: int) -> np.ndarray:
    """Returns the stored choice among the same candidates, or else today's.

    Args:
      topic: what is chosen. It is part of the stored format.
      candidates: identifies them by its `repr`. It should hold nothing that a fix of a reader may change.
      chosen: today's choice, as integers below `count`.
      count: the number of candidates.

    >>> with repeat_choices({}) as first:
    ...     _ = keep_indices("rows", 5, np.array([4, 1]), count=5)
    >>> with repeat_choices(first):
    ...     keep_indices("rows", 5, np.array([0]), count=5).tolist()
    [4, 1]
    """
    if (context := _choices.get(None)) is None:
        return chosen
    stored, made = context

    digest = hashlib.sha256(ascii(candidates).encode()).hexdigest()[:16]
    # One folder may be read twice, for training and for testing.
    keys = (f"{topic} {digest} {number}" for number in itertools.count())
    key = next(key for key in keys if key not in made)
    if key in stored:
        made[key] = stored[key]
        return _decode(stored[key], count)

    differences = np.diff(chosen, prepend=0).astype("<i8")
    made[key] = base64.b64encode(zlib.compress(differences.tobytes())).decode()
    return chosen


def keep_held_out(topic: str, candidates: object, is_test: np.ndarray) -> np.ndarray:
    """`keep_indices` for a mask of examples, whose number identifies them too."""
    count = len(is_test)
    is_kept = np.zeros(count, bool)
    is_kept[keep_indices(topic, (count, candidates), np.flatnonzero(is_test), count=count)] = True
    return is_kept


def keep_names(topic: str, names: Sequence[str], chosen: Sequence[str]) -> list[str]:
    """`keep_indices` for some of a list of names."""
    places = {name: place for place, name in enumerate(names)}
    indices = np.array([places[name] for name in chosen], np.int64)
    kept: list[int] = keep_indices(topic, names, indices, count=len(names)).tolist()
    return [names[i] for i in kept]


def _decode(text: str, count: int) -> np.ndarray:
    with contextlib.suppress(TypeError, ValueError, zlib.error):
        inflater = zlib.decompressobj()
        data = inflater.decompress(base64.b64decode(text), 8 * count + 1)
        indices = np.frombuffer(data, "<i8").cumsum()
        if inflater.eof and ((indices >= 0) & (indices < count)).all():
            return indices
    raise Refused(
        "the record of this run has a damaged choice of files or test examples: restore its "
        "experiment.json from a copy"
    )
