"""Packs recordings of any length into windows of one length, so that a program has static shapes."""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from jaxdist.errors import Refused
from jaxdist.tasks.speech_recognition.sounds.texts import END
from jaxdist.utils.arguments import check_count

FRAMES = 25  # The frames per second of a model's output.


class Window(NamedTuple):
    """The shape of a window.

    Attributes:
      seconds: its length, and that of the longest recording that fits.
      rate: samples per second.
    """

    seconds: int
    rate: int

    @property
    def frames(self) -> int:
        """Frames of the output."""
        return FRAMES * self.seconds

    @property
    def letters(self) -> int:
        """The capacity for characters: 16 per second, a rate that few speakers reach on average."""
        return self.frames * 2 // 3

    def checked(self) -> Window:
        """Rejects a shape that no model accepts."""
        check_count("seconds", self.seconds)
        if check_count("rate", self.rate) % 100:
            raise Refused(f"rate={self.rate}: expected a multiple of 100; write rate=16000")
        return self

    def sizes(self, seconds: np.ndarray, texts: Sequence[str]) -> np.ndarray:
        """The frames that recordings need, each with one for its end; more than fit if a text is too long."""
        frames = np.int64(np.ceil(seconds * FRAMES)) + 1
        letters = np.array([len(text) + 1 for text in texts], np.int64)
        repeats = np.array([sum(a == b for a, b in pairwise(t)) for t in texts])
        spoken = letters + repeats <= frames
        needed = np.maximum(frames, -(-letters * self.frames // self.letters))
        return np.where(spoken, needed, self.frames + 1)


def packed(sizes: np.ndarray, room: int) -> list[list[int]]:
    """Best-fit decreasing bin packing: the largest item first, each where the least room is left.

    Args:
      sizes: integers [things]; those above `room` are left out.
      room: the capacity of a bin.

    >>> packed(np.array([3, 9, 6, 2, 4, 5]), 8)
    [[2, 3], [5, 0], [4]]
    """
    bins: list[list[int]] = []
    by_room: list[list[int]] = [[] for _ in range(room + 1)]
    for thing in np.argsort(-sizes, kind="stable"):
        size = int(sizes[thing])
        if size > room:
            continue
        left = next((x for x in range(size, room) if by_room[x]), room)
        if left == room:
            bins.append([])
            by_room[room].append(len(bins) - 1)
        place = by_room[left].pop()
        bins[place].append(int(thing))
        by_room[left - size].append(place)
    return bins


def assembled(
    sounds: Sequence[Sequence[np.ndarray]], texts: Sequence[Sequence[np.ndarray]], window: Window
) -> dict[str, np.ndarray]:
    """Puts recordings into windows, one after the other.

    Args:
      sounds: for each window its sounds, int16 [samples].
      texts: for each window the letters of each sound, int32 [letters].
      window: their shape.

    Returns:
      `sound`, int16 [windows, samples]; `segment`, int32 [windows, frames]: the number of the recording, from
      1, and 0 between recordings and after the last; `text`, int32 [windows, letters]: the character ids of
      all recordings, each followed by `END`, padded with zeros.
    """
    step = window.rate // FRAMES
    sound = np.zeros((len(sounds), window.frames * step), np.int16)
    segment = np.zeros((len(sounds), window.frames), np.int32)
    text = np.zeros((len(sounds), window.letters), np.int32)
    for row, (parts, words) in enumerate(zip(sounds, texts, strict=True)):
        start = letter = number = 0
        for part, word in zip(parts, words, strict=True):
            frames = -(-len(part) // step)
            # The header of a damaged file stated a shorter length.
            if start + frames >= window.frames:
                continue
            number += 1
            sound[row, start * step : start * step + len(part)] = part
            segment[row, start : start + frames] = number
            text[row, letter : letter + len(word)] = word
            text[row, letter + len(word)] = END
            start, letter = start + frames + 1, letter + len(word) + 1
        if not number:
            text[row, 0] = END
    return {"sound": sound, "segment": segment, "text": text}
