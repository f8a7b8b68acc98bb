"""jaxdist eval: evaluates the newest checkpoint of a run."""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from jaxdist.cli import accelerators, predict, printing
from jaxdist.cli.types import FILE, FOLDER_OR_URL
from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import watchdog
from jaxdist.storage import paths
from jaxdist.storage.run_files import UNTESTABLE
from jaxdist.storage.stored_run import StoredRun
from jaxdist.utils import terminal

if TYPE_CHECKING:
    from jaxdist.tasks.base import Evaluation, Task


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
        images with a subfolder for each class, a folder of audio files with 1.txt next to 1.wav, or for a
        language model a file of the kind that it was trained on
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
    if file is not None and _predicts_files(folder):
        results = predict.results(
            folder, file, threshold, worker, step=step, judged=True, **options
        )
        for line in results.judged(threshold):
            print(terminal.printable(line))
        return
    if threshold != 0.5 or any(x is not None for x in (worker, *options.values())):
        if file is not None:
            printing.refuse(
                "the run's config says how --file is read: leave out the options for that"
            )
        printing.refuse("these options are for new data: run jaxdist eval WORKDIR --file july.xlsx")
    # Slow work, such as a download, is announced.
    with printing.tracebacks_kept(folder), watchdog.start_watchdog(lambda: (0, 1)) as watch:
        from jaxdist.processes import coordinator
        from jaxdist.run.config import config_file
        from jaxdist.run.evaluation.evaluate import evaluator_of
        from jaxdist.run.export.unfinished_runs import find_final_step
        from jaxdist.run.restore import restored
        from jaxdist.run.state.best_checkpoint import resolve_step

        step = resolve_step(folder, step)
        if file is not None and step is None:
            step = find_final_step(folder)
        stored = StoredRun.read(folder)
        lacks_config = file is None and config is None and not stored.source
        if lacks_config and (line := restored.read_recorded_evaluation(folder, step)):
            advice = "to evaluate it again, write --config FILE with the same experiment"
            _print_recorded(f"recorded by jd.train; {advice}", line, stored)
            return

        watch.enter("restore", 0)
        recorded = config_file.read_recorded(folder, config=config, log=print)
        if file is None and stored.saved_step is not None:
            reason = restored.describe_other_data(folder, recorded, or_tests=config is None)
            if stored.record.get(UNTESTABLE):
                reason = "this run has continued with another reading of its files"
            if reason:
                _print_earlier_evaluation(stored, step, reason)
                return

        saved = restored.restore(folder, recorded, step=step, log=print)
        watch.enter("evaluate", saved.step)
        evaluations = _choose_evaluations(saved.experiment.task, file)
        evaluator = evaluator_of(saved.experiment, saved.trainer, evaluations)
        metrics = evaluator.measure(saved.state, [*evaluations])
        if saved.has_other_base:
            metrics = {name: x for name, x in metrics.items() if not name.endswith("_before")}
        if coordinator.is_first():
            if saved.has_other_base:
                print(
                    "the weights of the base model have changed, so it has no figure before training"
                )
            printing.row("step", f"{saved.step} of {saved.experiment.steps}")
            if file is not None:
                printing.row("file", terminal.printable(str(file)))
            printing.rows(metrics)


def _print_earlier_evaluation(stored: StoredRun, step: int | None, reason: str) -> None:
    """Prints what a run has recorded, since its model may have learned the test data of today."""
    from jaxdist.processes import coordinator
    from jaxdist.run.restore import restored

    reason += ", so the model may have learned today's test data"
    line = restored.read_recorded_evaluation(stored.folder, step)
    if not line:
        raise Refused(f"{reason}, and no evaluation is recorded: write --file with new data")
    if coordinator.is_first():
        _print_recorded(f"{reason}; this is the recorded evaluation", line, stored)


def _print_recorded(heading: str, line: Mapping[str, Any], stored: StoredRun) -> None:
    print(heading)
    printing.row("step", f"{line['step']} of {stored.steps}")
    printing.rows(line)


def _predicts_files(folder: Path) -> bool:
    """Whether the stored model alone evaluates a file. Otherwise the task of the run's config has to."""
    from jaxdist.run.export.loading import read_metadata
    from jaxdist.run.export.model_files import ABOUT
    from jaxdist.tasks.predictions.predicting import takes_files

    is_export = paths.exists(folder / ABOUT)
    return is_export or takes_files(read_metadata(folder))


def _choose_evaluations(task: "Task", file: Path | None) -> Mapping[str, "Evaluation"]:
    if file is None:
        return task.evaluations
    if task.evaluate_file is None:
        raise Refused(
            "the task does not say how a file is evaluated, unlike the classifiers of images and the tasks "
            "table, sentiment, translation, speech and text; give it Task(evaluate_file=...)"
        )
    return {"file": task.evaluate_file(file)}
