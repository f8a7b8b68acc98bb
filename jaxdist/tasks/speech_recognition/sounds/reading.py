"""Reads audio of any usual format, sample rate and number of channels with libsndfile."""

import io
import math
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.tasks.speech_recognition.sounds import mp3

# Telephone speech without a header, of which libsndfile must be told the format.
RAW: dict[str, dict[str, Any]] = {
    ".gsm": {"format": "RAW", "subtype": "GSM610", "samplerate": 8000, "channels": 1}
}
# Matches what libsndfile 1.2 logs if the length in a header differs from the file's length. Programs that do
# not know the length in advance write about 2 or 4 GB.
DECLARED = re.compile(r"(?:data|SSND|riff|Data Size)\s*: (\d+) \(should be (\d+)\)")
UNKNOWN = 0x7FFF0000
PAGE = 1 << 16  # More bytes than an Ogg page has.
LOUDNESS = 0.05  # The RMS to which each recording is scaled.
WHITE = 32767  # the largest number of 16 bits
SILENT = 1 / WHITE  # the loudness of rounding errors


class Unreadable(Exception):
    """An audio file cannot be decoded. The message is the reason."""


def library() -> Any:
    """The package soundfile.

    Raises:
      Refused: it is not installed.
    """
    try:
        import soundfile
    except ImportError, OSError:
        raise Refused(
            "reading audio needs the package soundfile: run pip install 'jaxdist[speech]'"
        ) from None
    return soundfile


def seconds(file: Path) -> float:
    """The length of an audio file, from its header.

    Raises:
      Unreadable: it is not audio, or it is damaged.
    """
    with _opened(file) as sound:
        return sound.frames / sound.samplerate


def read(file: Path, *, rate: int) -> np.ndarray:
    """Reads audio as mono int16 [samples], resampled, and scaled to the common loudness.

    Raises:
      Unreadable: it is not audio, or it is damaged.
    """
    with _opened(file) as sound:
        try:
            limits.check(limits.SAMPLES, sound.frames * sound.channels, "it")
        except Refused as error:
            raise Unreadable(str(error)) from error
        samples, given = sound.read(sound.frames, "float32", always_2d=True), sound.samplerate
        if len(samples) < sound.frames - given / 10:
            raise Unreadable(_ends(len(samples) / given, sound.frames / given))
    return normalize_loudness(resample(mono(samples), given, rate))


def mono(samples: np.ndarray) -> np.ndarray:
    """Mixes the channels [samples, channels] down to one, without their DC offsets.

    Channels of opposite phase, as from a cable with swapped wires, are inverted so that they do not cancel
    out.

    >>> mono(np.float32([[3, -1], [1, 1]])).tolist()
    [1.0, -1.0]
    """
    if not len(samples):
        return samples[:, 0]
    samples = np.nan_to_num(samples)
    centered = samples - samples.mean(0, keepdims=True)
    loudest = centered[:, np.square(centered).sum(0).argmax()]
    return (centered * np.where(loudest @ centered < 0, -1, 1).astype(samples.dtype)).mean(1)


def resample(samples: np.ndarray, given: int, rate: int) -> np.ndarray:
    """Resamples audio [samples] to another rate."""
    if given == rate:
        return samples
    from scipy.signal import resample_poly

    common = math.gcd(given, rate)
    return resample_poly(samples, rate // common, given // common)


def normalize_loudness(samples: np.ndarray) -> np.ndarray:
    """Scales audio to the loudness that models expect, as int16. Silence becomes zeros.

    >>> normalize_loudness(np.float32([0.001, -0.001])).tolist()
    [1638, -1638]
    """
    samples = samples.astype(np.float32)
    loudness = float(np.sqrt(np.mean(samples**2))) if len(samples) else 0.0
    louder = samples * (LOUDNESS / loudness if loudness > SILENT else 0)
    return (WHITE * np.clip(louder, -1, 1)).astype(np.int16)


@contextmanager
def _opened(file: Path) -> Iterator[Any]:
    """Opens a `soundfile.SoundFile`, and rejects it if its header or last bytes show truncation."""
    soundfile, ending = library(), file.suffix.lower()
    try:
        source = _with_length(file) if ending == ".mp3" else file
        with soundfile.SoundFile(source, **RAW.get(ending, {})) as sound:
            for declared, present in DECLARED.findall(sound.extra_info):
                if int(present) < 0.99 * int(declared) < UNKNOWN:
                    length = sound.frames / sound.samplerate
                    raise Unreadable(_ends(length, length * int(declared) / int(present)))
            if sound.format == "OGG" and _is_cut(file):
                raise Unreadable("it is cut off")
            yield sound
    except (OSError, soundfile.LibsndfileError) as error:
        if isinstance(error, OSError) and error.strerror:
            reason = error.strerror
        elif not os.path.exists(file):
            reason = "No such file"
        else:
            reason = str(getattr(error, "error_string", error)).strip(" .") or "it is damaged"
        raise Unreadable(reason) from error


def _with_length(file: Path) -> Path | io.BytesIO:
    """Returns the MP3 file, or an in-memory copy with a length header if the file lacks one."""
    with file.open("rb") as handle:
        if not file.stat().st_size:
            return file
        with mmap(handle.fileno(), 0, access=ACCESS_READ) as content:
            made = mp3.with_length(content)
            if made is None:
                raise Unreadable("it is cut off")
            return file if made is content else io.BytesIO(made)


def _ends(present: float, whole: float) -> str:
    return f"it is cut off after {present:.1f} of {whole:.1f} s"


def _is_cut(file: Path) -> bool:
    """Whether an Ogg file is truncated within a page."""
    with file.open("rb") as content:
        content.seek(-min(PAGE, file.stat().st_size), os.SEEK_END)
        end = content.read()
    page = end[end.rfind(b"OggS") :]
    return len(page) < 27 or len(page) < 27 + page[26] + sum(page[27 : 27 + page[26]])
