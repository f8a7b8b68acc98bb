"""Keeps the newest model of an unfinished run from passing for its final one."""

from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.storage.stored_run import RunState, StoredRun

REASONS = {
    RunState.RUNNING: "it is still running, so wait for its end for the final model",
    RunState.INTERRUPTED: "it was interrupted, so resume it for the final model",
    RunState.FAILED: "it has failed, so fix the error and resume it for the final model",
    RunState.DIVERGED: "it has diverged after that step",
}


def check_finished(folder: Path, step: int) -> None:
    """Rejects a run that has not ended at this step, that of its newest intact checkpoint."""
    problem = _describe_unfinished(StoredRun.observe(folder), step)
    if problem:
        raise Refused(f'{problem}; to use this one, write step={step} or step="newest"')


def find_final_step(folder: Path) -> int | None:
    """The step that a command takes without `--step`; None for a folder that does not tell its length.

    Raises:
      Refused: the run has not ended.
    """
    stored = StoredRun.observe(folder)
    step = stored.saved_step
    if stored.steps is None or step is None:
        return None
    problem = _describe_unfinished(stored, step)
    if problem:
        raise Refused(f"{problem}; to use this one, write --step {step}")
    return step


def _describe_unfinished(stored: StoredRun, step: int) -> str:
    # An export has no record, and a copy of a run needs none to be loaded.
    if stored.steps is None or stored.ends_at(step) is not False:
        return ""
    return (
        f"the model of {stored.folder} is that of step {step:,} of {stored.steps:,}, because the run has no "
        f"later intact checkpoint; {REASONS.get(stored.state, 'resume it for the final model')}"
    )
