"""Host-side barriers: all processes reach the same step before an evaluation or a checkpoint.

Without a barrier, a compiled program that only one process starts would communicate with a different program
of the others, or wait forever.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.lifecycle import heartbeats, watchdog
from jaxdist.utils import error_texts


def wait_for_all(phase: str, step: int, *, folder: Path) -> None:
    """Waits until every process has reached this phase of this step.

    Args:
      phase: a key of `heartbeats.PHASES`.
      step: number of steps taken.
      folder: the run folder, with the status of the other processes.

    Raises:
      RuntimeError: a process does not reach the barrier in time; the message names its phase and step.
    """
    # Shorter than the stall timeout, so that this error comes before the watchdog ends the process.
    seconds = min(coordinator.TIMEOUT_SECONDS, watchdog.stall_timeout_seconds() / 2)
    try:
        coordinator.barrier(phase, step, seconds=seconds)
    except RuntimeError as error:
        if not error_texts.search(error_texts.TIMEOUT, error):
            raise

        rank, _ = coordinator.rank_and_size()
        positions = {
            status["process"]: heartbeats.describe_position(status["phase"], status["step"])
            for status in heartbeats.read_statuses(folder)
        }
        others = [f"process {other} is {positions[other]}" for other in positions if other != rank]
        position = heartbeats.describe_position(phase, step)
        raise RuntimeError(
            f"process {rank} has waited {seconds:.0f} s, {position}, for the others: "
            f"{'; '.join(others) or 'they have no status'}: expected all at the same step; look for code in "
            "the config that runs in one process only"
        ) from None


def check_same_step(step: int) -> None:
    """Rejects processes that would resume from different steps.

    Raises:
      Refused: the steps differ; the message names the step of each process.
    """
    steps = coordinator.all_gather_json("first step", step)
    if {*steps} != {step}:
        listing = ", ".join(
            f"process {rank} from step {first_step}" for rank, first_step in enumerate(steps)
        )
        raise Refused(
            f"the processes would resume from different steps ({listing}): expected a folder that all "
            "processes share; write a --workdir on a file system that all hosts mount"
        )


@contextlib.contextmanager
def share_refusal(name: str) -> Iterator[None]:
    """Raises the same `Refused` in all processes if the block raises one in any of them."""
    reason = None
    try:
        yield
    except Refused as error:
        if coordinator.rank_and_size()[1] == 1:
            raise
        reason = str(error)

    for any_reason in coordinator.all_gather_json(name, reason):
        if any_reason:
            raise Refused(any_reason)
