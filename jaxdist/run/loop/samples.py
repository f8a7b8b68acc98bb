"""Saves samples of the trained model as text, PNG and WAV files."""

import io
import wave
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np
from PIL import Image

from jaxdist.errors import Refused
from jaxdist.storage import paths

_FLOATS = ("bfloat16", "float16", "float32", "float64")


def write_samples(samples: Any, folder: Path) -> None:
    """Writes samples into a folder, one file each.

    Args:
      samples: the result of `Task.samples`: by name a str, an image, audio, or a list of these.
      folder: the output folder; created if missing.

    Raises:
      Refused: the result is not a dict, a name is not a valid file name, or a value has another type.
    """
    if not isinstance(samples, Mapping):
        raise Refused(
            f"Task.samples returned a {type(samples).__name__}: expected a dict of names and samples; "
            'write return {"text": text}'
        )

    files = []
    for name, value in samples.items():
        files += encode_sample(name, value)

    paths.make(folder)
    names = {name for name, _ in files}
    names.update(list_written(folder) or ())
    paths.replace(locate_list(folder), "\n".join(sorted(names)))

    for name, data in files:
        with paths.explain_os_errors(folder, name):
            paths.write(folder / name, data)


def locate_list(folder: Path) -> Path:
    """The file beside a folder that lists what `write_samples` has written there, one name in each line."""
    return folder.with_name(f".{folder.name}.written")


def list_written(folder: Path) -> list[str] | None:
    """The names of the files that `write_samples` has written; None if the folder has no such list."""
    if not paths.exists(locate_list(folder)):
        return None
    return paths.read(locate_list(folder)).decode("utf-8", "replace").splitlines()


def encode_sample(name: str, value: Any) -> Iterator[tuple[str, bytes]]:
    """Encodes a sample; yields the names and the data of its files.

    A str is saved as UTF-8 text. An array `[height, width]` or `[height, width, 1, 3 or 4]`, uint8 or floats
    from 0 to 1, is saved as PNG. A pair `(array, rate)` is saved as 16-bit WAV: an array `[samples]` or
    `[samples, channels]`, int16 or floats from -1 to 1, and its sample rate. Floats out of range are clipped.
    The files of a list are numbered.

    >>> [(file, data[:4]) for file, data in encode_sample("digit", [np.zeros((2, 2)), "seven"])]
    [('digit_0.png', b'\\x89PNG'), ('digit_1.txt', b'seve')]
    """
    if not isinstance(name, str) or not name.isprintable() or "/" in name or name[:1] in ("", "."):
        raise Refused(
            f'the sample {name!r}: expected a file name without its extension; write "text"'
        )

    if isinstance(value, list):
        for number, item in enumerate(value):
            yield from encode_sample(f"{name}_{number}", item)
    elif isinstance(value, str):
        yield f"{name}.txt", value.encode("utf-8", "replace")
    elif isinstance(value, tuple) and len(value) == 2:
        yield f"{name}.wav", _encode_wav(name, *jax.device_get(value))
    else:
        yield f"{name}.png", _encode_png(name, np.asarray(jax.device_get(value)))


def _encode_png(name: str, pixels: np.ndarray) -> bytes:
    has_valid_channels = pixels.shape[2:] in ((), (1,), (3,), (4,))
    is_image = 2 <= pixels.ndim <= 3 and has_valid_channels and pixels.size > 0
    if not is_image or pixels.dtype.name not in ("uint8", *_FLOATS):
        raise Refused(
            f"the sample {name!r} is {pixels.dtype}{list(pixels.shape)}: expected a str, an image "
            "[height, width] or [height, width, 1, 3 or 4] of uint8 or floats from 0 to 1, audio "
            "(array, rate), or a list of these"
        )

    if pixels.dtype != np.uint8:
        intensities = np.clip(np.nan_to_num(pixels.astype(np.float32)), 0, 1)
        pixels = np.round(255 * intensities).astype(np.uint8)
    if pixels.shape[2:] == (1,):
        pixels = pixels.squeeze(2)

    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "PNG")
    return file.getvalue()


def _encode_wav(name: str, audio: Any, rate: Any) -> bytes:
    audio = np.asarray(audio)
    rate = np.asarray(rate)
    frames = audio[:, None] if audio.ndim == 1 else audio
    # A WAV header has 16 bits for the bytes of a frame, and 32 bits for the bytes of a second.
    fits = (
        frames.ndim == 2
        and 0 < frames.shape[1] < 2**15
        and rate.dtype.kind in "iu"
        and rate.size == 1
        and 0 < frames.shape[1] * int(rate) < 2**31
    )
    if not fits or frames.dtype.name not in ("int16", *_FLOATS):
        raise Refused(
            f"the sample {name!r} is a pair of {audio.dtype}{list(audio.shape)} and {rate!r}: expected "
            "audio [samples] or [samples, channels] of int16 or floats from -1 to 1, and its sample rate; "
            "write (audio, 16000)"
        )

    if frames.dtype != np.int16:
        amplitudes = np.clip(np.nan_to_num(frames.astype(np.float32)), -1, 1)
        frames = np.round(32767 * amplitudes).astype(np.int16)

    file = io.BytesIO()
    with wave.open(file, "wb") as wav:
        wav.setnchannels(frames.shape[1])
        wav.setsampwidth(2)
        wav.setframerate(int(rate))
        wav.writeframes(frames.astype("<i2").tobytes())
    return file.getvalue()
