"""Predicts new files, according to the task that a model was trained for."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from jaxdist.errors import Refused
from jaxdist.storage import home
from jaxdist.tasks.predictions import of_files, of_rows
from jaxdist.tasks.predictions.results import Results


def takes_files(metadata: Mapping[str, Any]) -> bool:
    """Whether a model with this metadata says how files become its inputs."""
    return bool({"columns", "inputs", "subwords", "letters"} & {*metadata}) or _takes_images(
        metadata
    )


def _takes_images(metadata: Mapping[str, Any]) -> bool:
    return {"classes", "side", "mean"} <= {*metadata} or {"image_shape", "white"} <= {*metadata}


def predict_file(
    model: Any,
    file: Any,
    *,
    judged: bool = False,
    head_of: Callable[[str], Any] | None = None,
    progress: of_files.Progress = lambda done, count: None,
    **options: Any,
) -> Results:
    """What `jaxdist predict` writes: for each row or file a prediction, or the reason why there is none.

        rows = jd.tasks.predict_file(jd.load_model("runs/table"), "july.xlsx").table()

    Args:
      model: a model from `jd.load_model`, trained on `jd.tasks.table`, `sentiment`, `translation`,
        `speech`, or a task that classifies images.
      file: a table, a text file with one text per line, an image, an audio file, or a folder of images or
        audio files.
      judged: whether the true labels are read too, for `judged()` of the result.
      head_of: `head_of(worker)` -> the model for the rows of a worker that has a head of its own. None
        means those of the run from which `jd.load_model` has loaded the model.
      progress: `progress(done, count)`, called while files are read.
      options: those of `jaxdist predict`: `column`, `language`, `encoding`, `sheet`, `decimal`, `day_first`.

    Raises:
      Refused: the model was trained on another task, or the file cannot be read or lacks a column.
    """
    if not isinstance(file, str | os.PathLike):
        raise Refused(
            f"file is a {type(file).__name__}: expected a path; for a data frame or rows write "
            "jd.data.tables.predictions(model, rows), and for texts jd.tasks.rate_texts(model, texts)"
        )
    known, path, given = (
        model.metadata,
        home.expand_home(str(Path(file))),
        of_rows.Options(**options),
    )
    if "columns" in known:
        return of_rows.of_table(model, path, given, head_of=head_of, judged=judged)
    if "inputs" in known or "subwords" in known:
        return of_rows.of_texts(model, path, given, judged=judged)
    if _takes_images(known):
        return of_files.predict_images(model, path, progress)
    if "letters" in known:
        return of_files.predict_audio(model, path, progress, encoding=given.encoding, judged=judged)
    raise Refused(
        "the model does not say how files become its inputs, unlike the classifiers of images and the models "
        "of table, sentiment, translation and speech; write jd.load_model(RUN).predict(inputs)"
    )
