"""jaxdist predict: writes a trained model's prediction for each new row or file."""

import sys
from pathlib import Path
from typing import Annotated, Any, Literal

from jaxdist.cli import accelerators, printing, table_writing
from jaxdist.cli.types import FILE, FOLDER_OR_URL
from jaxdist.errors import Refused
from jaxdist.storage import default_files, paths
from jaxdist.utils import terminal


def run(
    run_folder: Annotated[Path, FOLDER_OR_URL],
    file: Annotated[Path, FILE],
    /,
    *,
    to: Annotated[Path | None, FILE] = None,
    threshold: float = 0.5,
    worker: str | None = None,
    column: str | None = None,
    language: str | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
    decimal: Literal[".", ","] | None = None,
    day_first: bool | None = None,
    use_accelerators: bool = False,
    step: int | Literal["best"] | None = None,
) -> None:
    """Predict for the rows of a table, or for texts, images or audio files.

    Args:
      run_folder: a run folder, or a folder written by jaxdist export
      file: a table, a .txt file with one text per line, an image, an audio file, or a folder of images or
        audio files
      to: the output file: .csv, .xlsx or .parquet (default: FILE_predicted.csv in the current folder)
      threshold: for two classes, the probability from which the second one is predicted
      worker: the worker whose personal head predicts all rows (default: the worker that each row names)
      column: the column that holds the texts (default: the one that the model was trained on)
      language: the language to translate into
      encoding: the text encoding, if it cannot be detected
      sheet: the sheet to read from a workbook that has several
      decimal: the decimal separator, if neither this file nor the training files show it
      day_first: whether 01/02/2024 is in February, if neither this file nor the training files show it
      use_accelerators: use the TPUs of a single host, and GPUs that are in use
      step: the step of the checkpoint, or best (default: the last one of a finished run)
    """
    accelerators.choose_devices(use_accelerators=use_accelerators)
    is_named = to is not None
    to = to or Path(f"{file.absolute().stem}_predicted.csv")
    write = table_writing.writer(to)
    if to.exists() and file.exists() and to.samefile(file):
        raise Refused(
            f"--to {to} would overwrite the input; write --to {to.stem}_predicted{to.suffix}"
        )
    paths.check_writable(to.parent)
    options = {"column": column, "language": language, "encoding": encoding, "sheet": sheet}
    made = results(
        run_folder,
        file,
        threshold,
        worker,
        step=step,
        decimal=decimal,
        day_first=day_first,
        **options,
    )
    data = write(made.table(threshold), made.stored)
    if is_named:
        paths.replace(to, data)
    else:
        to = default_files.write(to, data)
    count = sum(output is not None for output in made.outputs)
    printing.row("predicted", f"{count:,} of {len(made.outputs):,}, in {to}")
    for line in made.remarks():
        printing.row("with a problem", line)


def results(
    folder: Path,
    file: Path,
    threshold: float,
    worker: str | None,
    *,
    step: int | Literal["best"] | None = None,
    **options: Any,
) -> Any:
    """Runs `jd.tasks.predict_file` with the model in a folder."""
    if not 0 < threshold < 1:
        raise Refused(f"--threshold {threshold:g}: expected a probability; write --threshold 0.3")
    from jaxdist import tasks
    from jaxdist.run.export.loading import load_model
    from jaxdist.run.export.unfinished_runs import find_final_step

    def progress(done: int, count: int) -> None:
        if done % 1024 == 0:
            terminal.print_line(f"{done:,} of {count:,} files", sys.stderr)

    if step is None:
        step = find_final_step(folder)
    model = load_model(folder, step=step, worker=worker)
    made = tasks.predict_file(model, file, progress=progress, **options)
    if threshold != 0.5 and len(made.label.classes) != 2:
        raise Refused(f"--threshold {threshold:g} is for models of two classes; leave it out")
    return made
