"""Transcribes new recordings with a trained model."""

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from jaxdist.errors import Refused
from jaxdist.tasks.speech_recognition.sounds import reading
from jaxdist.tasks.speech_recognition.sounds.stream import THREADS
from jaxdist.tasks.speech_recognition.sounds.texts import decoded
from jaxdist.tasks.speech_recognition.sounds.windows import FRAMES, Window, assembled, packed

WINDOWS = 8  # The number of windows in a batch.


class Model(Protocol):
    """The interface needed of a trained model, such as the one that `jd.load_model` returns."""

    @property
    def metadata(self) -> Any:
        """The metadata of the task."""
        ...

    def predict(self, inputs: Any) -> Any:
        """The outputs for some inputs."""
        ...


def transcripts(model: Model, files: Sequence[str | os.PathLike[str]]) -> list[str]:
    """The transcript of each audio file.

        jd.data.sounds.transcripts(jd.load_model("runs/speech"), ["new.wav"])

    Args:
      model: a model trained on a task of `jd.tasks.speech`.
      files: audio files of any length. Long ones are cut at quiet moments.

    Raises:
      Refused: a file cannot be read; the message says why.
    """
    with ThreadPoolExecutor(THREADS) as pool:
        return of_sounds(model, [*pool.map(partial(read, rate=model.metadata["rate"]), files)])


def of_sounds(model: Model, sounds: Sequence[np.ndarray]) -> list[str]:
    """Transcribes audio that has been read."""
    letters, rate, seconds = (model.metadata[name] for name in ("letters", "rate", "seconds"))
    window = Window(seconds, rate)
    parts = [(i, part) for i, sound in enumerate(sounds) for part in pieces(sound, window)]
    sizes = np.array([-(-len(part) * FRAMES // rate) + 1 for _, part in parts], np.int64)
    windows = packed(sizes, window.frames)
    windows += [[]] * (-len(windows) % WINDOWS)
    written = [""] * len(parts)
    for start in range(0, len(windows), WINDOWS):
        rows = windows[start : start + WINDOWS]
        batch = assembled(
            [[parts[i][1] for i in row] for row in rows],
            [[np.zeros(0, np.int32)] * len(row) for row in rows],
            window,
        )
        inputs = {name: batch[name] for name in ("sound", "segment")}
        frames = np.asarray(model.predict(inputs)).argmax(-1)
        for row, classes in zip(rows, frames, strict=True):
            for i, text in zip(row, decoded(classes, letters), strict=False):
                written[i] = text
    return [
        " ".join(text for (j, _), text in zip(parts, written, strict=True) if j == i and text)
        for i in range(len(sounds))
    ]


def pieces(sound: np.ndarray, window: Window) -> list[np.ndarray]:
    """Cuts audio that is longer than a window at the quietest moment in the second half of each window.

    >>> [len(x) for x in pieces(np.int16([9] * 150 + [0] * 20 + [9] * 100), Window(2, 100))]
    [160, 110]
    """
    longest, moment = (window.frames - 1) * window.rate // FRAMES, window.rate // 5
    made = []
    while len(sound) > longest:
        loudness = np.abs(sound[longest // 2 : longest].astype(np.int32))
        sums = np.convolve(loudness, np.ones(moment), "valid")
        cut = longest // 2 + int(sums.argmin()) + moment // 2
        made.append(sound[:cut])
        sound = sound[cut:]
    return [*made, sound] if len(sound) else made


def read(file: str | os.PathLike[str], *, rate: int) -> np.ndarray:
    """The samples of a file; rejects one that cannot be read."""
    try:
        return reading.read(Path(file), rate=rate)
    except reading.Unreadable as error:
        raise Refused(f"{os.fspath(file)} cannot be read: {error}") from None
