"""jaxdist eval: evaluates the newest checkpoint of a run."""

from pathlib import Path
from typing import Annotated, Literal

from jaxdist.cli import accelerators, predict, printing
from jaxdist.cli.types import FILE, FOLDER_OR_URL
from jaxdist.processes.lifecycle import watchdog
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils import terminal


def run(
    run_folder: Annotated[Path | None, FOLDER_OR_URL] = None,
    /,
    *,
    workdir: Annotated[Path | None, FOLDER_OR_URL] = None,
    config: str | None = None,
    file: Annotated[Path | None, FILE] = None,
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
    """Evaluate a checkpoint of a run.

    Args:
      run_folder: the run folder
      workdir: the run folder, as an option instead of an argument
      config: the run's config; needed if it has changed, or if another user created the run
      file: evaluate on these data instead of the run's test data: a table that has the label, a folder of
        images with a subfolder for each class, or a folder of audio files with 1.txt next to 1.wav
      threshold: with --file: for two classes, the probability from which the second one is predicted
      worker: with --file: the worker whose personal head predicts all rows
      column: with --file: the column that holds the texts
      language: with --file: the language to translate into
      encoding: with --file: the text encoding, if it cannot be detected
      sheet: with --file: the sheet to read from a workbook
      decimal: with --file: the decimal separator, if it is ambiguous
      day_first: with --file: whether 01/02/2024 is in February, if the dates are ambiguous
      use_accelerators: use TPUs, and GPUs that are in use; on a TPU slice, run the command on all hosts
      step: the step of the checkpoint, or best (default: the newest intact one; with --file, the last one of
        a finished run)
    """
    folder = printing.run_of(run_folder, workdir, "jaxdist eval WORKDIR")
    accelerators.choose_devices(use_accelerators=use_accelerators)
    options = {"column": column, "language": language, "encoding": encoding, "sheet": sheet}
    options |= {"decimal": decimal, "day_first": day_first}
    if file is not None:
        results = predict.results(
            folder, file, threshold, worker, step=step, judged=True, **options
        )
        for line in results.judged(threshold):
            print(terminal.printable(line))
        return
    if threshold != 0.5 or any(x is not None for x in (worker, *options.values())):
        printing.refuse("these options are for new data: run jaxdist eval WORKDIR --file july.xlsx")
    # Slow work, such as a download, is announced.
    with printing.tracebacks_kept(folder), watchdog.start_watchdog(lambda: (0, 1)) as watch:
        from jaxdist.processes import coordinator
        from jaxdist.run.evaluation.evaluate import evaluator_of
        from jaxdist.run.restore import restored
        from jaxdist.run.state.best_checkpoint import resolve_step

        step = resolve_step(folder, step)
        if config is None and (line := restored.read_recorded_evaluation(folder, step)):
            print(
                "recorded by jd.train; to evaluate it again, write --config FILE with the same experiment"
            )
            printing.row("step", f"{line['step']} of {StoredRun.observe(folder).steps}")
            printing.rows(line)
            return
        watch.enter("restore", 0)
        saved = restored.restore(folder, config=config, step=step, log=print)
        watch.enter("evaluate", saved.step)
        evaluator = evaluator_of(saved.experiment, saved.trainer)
        metrics = evaluator.measure(saved.state, [*saved.experiment.task.evaluations])
        if coordinator.is_first():
            printing.row("step", f"{saved.step} of {saved.experiment.steps}")
            printing.rows(metrics)
