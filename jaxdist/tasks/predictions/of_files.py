"""Predictions for image and audio files."""

import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.data.readers.cells import spelling
from jaxdist.errors import Refused
from jaxdist.tasks.class_counts import complete_names
from jaxdist.tasks.predictions.results import Results, spread
from jaxdist.tasks.tables.label import Label
from jaxdist.tasks.tables.predicting import outputs_of

BATCH = 64  # files in memory at a time
Progress = Callable[[int, int], None]


def predict_images(model: Any, path: Path, progress: Progress) -> Results:
    """Classifies an image, or each one below a folder. Its true class is the name of a parent folder."""
    from jaxdist.tasks.image_classification import decoding

    files = _files(path, decoding.is_image, "images")
    outputs, problems = _each(
        files,
        lambda file: _read_image(file, model.metadata),
        lambda pictures: outputs_of(model, np.stack(pictures)),
        progress,
    )
    # A model may have more or fewer outputs than its data set has names.
    names = model.metadata.get("classes", ())
    count = next((len(output) for output in outputs if output is not None), len(names))
    label = Label("class", tuple(complete_names(names, count)))
    classes = {spelling(name): i for i, name in enumerate(label.classes)}
    above = (
        [spelling(x) for x in file.absolute().parts[len(path.absolute().parts) - 2 : -1]]
        for file in files
    )
    truth = [next((classes[x] for x in reversed(names) if x in classes), None) for names in above]
    pairs = zip(files, truth, strict=True)
    unknown = [
        x.relative_to(path).parts[0]
        for x, known in pairs
        if known is None and path in x.parent.parents
    ]
    return Results(_ids(files, path), problems, outputs, label, truth, unknown)


def _read_image(file: Path, metadata: Mapping[str, Any]) -> np.ndarray:
    """An image as the tests of a model saw theirs: the central square of a photograph, or else all of it."""
    from jaxdist.tasks.image_classification import decoding, photographs

    if "image_shape" not in metadata:
        return photographs.read([file], side=metadata["side"])[0]

    shape = metadata["image_shape"]
    channels = shape[2] if len(shape) > 2 else 1
    try:
        pixels = decoding.resize_whole(file, height=shape[0], width=shape[1], channels=channels)
    except decoding.Unreadable as error:
        raise Refused(f"{file} cannot be decoded: {error}") from None
    scaled = np.round(pixels * (min(metadata["white"], 255) / 255))
    return scaled.astype(np.uint8).reshape(shape)


def predict_audio(
    model: Any, path: Path, progress: Progress, *, encoding: str | None, judged: bool
) -> Results:
    """Transcribes an audio file, or each one below a folder. The true text of 1.wav is in 1.txt."""
    from jaxdist.tasks.speech_recognition.sounds import (
        folder,
        texts,
        transcribing,
        transcript_table,
    )

    files = _files(
        path, lambda name: name.lower().endswith(folder.SOUNDS + folder.OTHERS), "audio files"
    )
    outputs, problems = _each(
        files,
        lambda file: transcribing.read(file, rate=model.metadata["rate"]),
        lambda sounds: transcribing.of_sounds(model, sounds),
        progress,
    )

    def text_beside(file: Path) -> str | None:
        beside = file.with_suffix(".txt")
        return (
            beside.is_file() and texts.normalized(transcript_table.text_of(beside, encoding))
        ) or None

    return Results(
        _ids(files, path),
        problems,
        outputs,
        Label("text"),
        [*map(text_beside, files)] if judged else (),
    )


def _files(path: Path, is_wanted: Callable[[str], bool], what: str) -> list[Path]:
    from jaxdist.tasks.image_classification.image_files import files_below

    if path.is_file():
        return [path]
    if not path.is_dir():
        raise Refused(f"{path}: no such file or folder")
    if not (files := [*map(Path, filter(is_wanted, files_below(path)))]):
        raise Refused(f"{path} has no {what}, which the model takes")
    return files


def _ids(files: list[Path], path: Path) -> dict[str, list[Any]]:
    names = (file.name if file == path else file.relative_to(path) for file in files)
    return {"file": [os.fsencode(name).decode(errors="backslashreplace") for name in names]}


def _each(
    files: list[Path],
    read: Callable[[Path], Any],
    predict: Callable[[list[Any]], list[Any]],
    progress: Progress,
) -> tuple[list[Any], list[str]]:
    """Predicts files in batches. Returns each file's output, and its read error or an empty string."""

    def tried(file: Path) -> tuple[Any, str]:
        try:
            return read(file), ""
        except Refused as error:
            return None, str(error).removeprefix(f"{file} ")

    outputs, problems = [], []
    with ThreadPoolExecutor() as pool:
        for begin in range(0, len(files), BATCH):
            contents, whys = zip(*pool.map(tried, files[begin : begin + BATCH]), strict=True)
            rows = [i for i, why in enumerate(whys) if not why]
            outputs += spread(predict([contents[i] for i in rows]) if rows else [], rows, len(whys))
            problems += whys
            progress(len(outputs), len(files))
    return outputs, problems
