"""Recordings on disk with their transcripts."""

import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from jaxdist.data import split
from jaxdist.errors import Refused
from jaxdist.tasks import copies
from jaxdist.tasks.language_modeling import text_hashes
from jaxdist.utils.data_choices import keep_held_out

OFTEN = 10  # A transcript that one speaker says this many times is taken to be a command.


@dataclass(frozen=True, eq=False)
class Recordings:
    """Audio files on disk with their transcripts; a file is read when a batch needs it.

    Attributes:
      files: the path of each.
      texts: the transcript of each, see `texts.normalized`.
      voices: the speaker or the language of each: indices of `names`, int32 [recordings].
      names: the names of the voices.
    """

    files: Sequence[Path]
    texts: Sequence[str]
    voices: np.ndarray
    names: Sequence[str]

    def __len__(self) -> int:
        return len(self.files)

    def take(self, rows: np.ndarray) -> Recordings:
        """Some of the recordings, by their indices."""
        chosen = [int(row) for row in rows]
        return Recordings(
            [self.files[i] for i in chosen],
            [self.texts[i] for i in chosen],
            self.voices[rows],
            self.names,
        )

    @property
    def letters(self) -> str:
        """All letters of the transcripts, sorted."""
        return "".join(sorted({*"".join(self.texts)}))


def held_out(recordings: Recordings, *, one_in: int = 10) -> tuple[Recordings, Recordings]:
    """Splits recordings into a training set and a test set, which have different transcripts.

    The exception is spoken commands, most of which each voice says ten times or more. They appear in both
    sets, because recordings are chosen instead of transcripts. Equal files are then on one side.

    Args:
      recordings: all recordings.
      one_in: 10 holds out a tenth of the transcripts, the same for all voices.

    Raises:
      Refused: a voice has fewer than two texts.
    """
    voices, names = recordings.voices.tolist(), [*recordings.texts]
    pairs = [*zip(voices, names, strict=True)]
    times = Counter(pairs)
    commands: list[int] = []
    if times and np.median([*times.values()]) >= OFTEN:
        paths = [*map(os.path.abspath, recordings.files)]
        root = os.path.commonpath(paths)
        commands = [i for i, pair in enumerate(pairs) if times[pair] >= OFTEN]
        for i in commands:
            names[i] = os.path.relpath(paths[i], root)
    different = Counter(voice for voice, _ in {*zip(voices, names, strict=True)})
    for voice, name in enumerate(recordings.names):
        if different[voice] < 2:
            raise Refused(
                f"{name or 'the folder'} has {voices.count(voice)} recordings of one text: expected more"
            )
    test = text_hashes.held_out(names, recordings.voices, one_in=one_in)

    originals = copies.find_equal_files([recordings.files[i] for i in commands])
    if copies.needs_new_split(originals, test[commands]):
        for i, original in zip(commands, originals, strict=True):
            names[i] = names[commands[original]]
        with_copies = text_hashes.held_out(names, recordings.voices, one_in=one_in)
        test = with_copies if with_copies.any() else test
    test = keep_held_out("held-out recordings", int(one_in), test)
    return recordings.take(np.flatnonzero(~test)), recordings.take(np.flatnonzero(test))


def shards(recordings: Recordings, workers: int | None, *, seed: int) -> list[np.ndarray]:
    """The recordings of each worker: at random, or those of a voice.

    Args:
      recordings: the training recordings.
      workers: how many workers share them at random. None means one for each voice.
      seed: the seed of the split.
    """
    if workers is not None:
        return split.iid(len(recordings), workers, seed=seed)
    return [np.flatnonzero(recordings.voices == voice) for voice in range(len(recordings.names))]
