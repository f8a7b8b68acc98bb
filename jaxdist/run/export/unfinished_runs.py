"""Warns if the newest model of a run is not its final one."""

from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.run.record.run_folder import CHECKPOINTS, EXTENDED, IS_LAST, read_record
from jaxdist.storage import manifest
from jaxdist.utils.result_warnings import warn


def warn_if_unfinished(folder: Path, step: int) -> None:
    """Warns if the run in a folder has not ended at this step, that of its newest intact checkpoint."""
    try:
        record = read_record(folder)
    except Refused:  # An export has no record, and a copy of a run needs none to be loaded.
        return
    steps = record.get("steps")
    if not isinstance(steps, int) or step >= steps:
        return

    # A stopping criterion may have ended the run. The checkpoints of 0.4 and earlier do not say.
    is_last = manifest.read_extra(folder / CHECKPOINTS / str(step)).get(IS_LAST)
    was_extended = step in record.get(EXTENDED, ())
    if is_last is False or was_extended:
        warn(
            f"the model of {folder} is that of step {step:,} of {steps:,}, because the run has no later "
            "intact checkpoint; for the final model, resume the run or wait for its end"
        )
