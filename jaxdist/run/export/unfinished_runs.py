"""Warns if the newest model of a run is not its final one."""

from pathlib import Path

from jaxdist.storage.stored_run import RunState, StoredRun
from jaxdist.utils.result_warnings import warn

REASONS = {
    RunState.RUNNING: "it is still running, so wait for its end for the final model",
    RunState.INTERRUPTED: "it was interrupted, so resume it for the final model",
    RunState.FAILED: "it has failed, so fix the error and resume it for the final model",
    RunState.DIVERGED: "it has diverged after that step",
}


def warn_if_unfinished(folder: Path, step: int) -> None:
    """Warns if the run in a folder has not ended at this step, that of its newest intact checkpoint."""
    # An export has no record, and a copy of a run needs none to be loaded.
    stored = StoredRun.observe(folder)
    if stored.steps is None or stored.ends_at(step) is not False:
        return
    warn(
        f"the model of {folder} is that of step {step:,} of {stored.steps:,}, because the run has no "
        f"later intact checkpoint; {REASONS.get(stored.state, 'resume it for the final model')}"
    )
