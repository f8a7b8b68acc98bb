"""Remembers the first batches of a stream whose data a fingerprint cannot see, to compare them later."""

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jaxdist.checkpoint import step_folders
from jaxdist.data import Stream
from jaxdist.errors import Refused
from jaxdist.run.batch_loading import is_streaming
from jaxdist.run.experiment import Experiment
from jaxdist.run.identity.handshake import fingerprint
from jaxdist.run.record.run_folder import Record, recorded_changes
from jaxdist.run.state.saved_state import CHECKPOINTS
from jaxdist.storage import manifest
from jaxdist.type_aliases import PyTree

EXTRA = "batch_digests"  # The key in the `extra` of a checkpoint.
MAX_STEPS = 1000
MAX_BYTES = 2**28
MAX_REPLAY_SECONDS = 20
MAX_RESUME_SECONDS = 2  # Devices wait for a run that resumes.


class BatchDigests:
    """The digests of a run's batches by step. With several processes, none has whole batches to record."""

    def __init__(self, experiment: Experiment, extra: Mapping[str, Any]) -> None:
        self._digests: dict[str, str] = dict(extra.get(EXTRA, {}))
        self._is_recording = has_unseen_data(experiment) and jax.process_count() == 1

    def add(self, calls: Sequence[tuple[range, PyTree]]) -> None:
        """Notes a result of `batch_loading.batches_of`."""
        for steps, batches in calls:
            if not self._is_recording or steps[0] >= MAX_STEPS:
                return
            step_bytes = sum(getattr(x, "nbytes", 0) for x in jax.tree.leaves(batches)) // len(
                steps
            )
            if steps[-1] * step_bytes > MAX_BYTES:
                return
            for index, step in enumerate(steps):
                batch = batches if len(steps) == 1 else _take_step(batches, index)
                self._digests[str(step)] = fingerprint(batch)

    def as_extra(self, step: int) -> dict[str, Any]:
        """What the checkpoint of a step stores."""
        digests = self._digests.copy()  # The thread that loads batches keeps adding to them.
        digests = {name: digest for name, digest in digests.items() if int(name) < step}
        return {EXTRA: digests} if digests else {}


def _take_step(batches: PyTree, index: int) -> PyTree:
    return jax.tree.map(lambda x: x[index], batches)


class Replay(NamedTuple):
    """The result of reading the batches of a run again.

    Attributes:
      change: names the first batch that differs; empty if none does.
      warning: says how many batches of a finished run could not be compared; empty if all were.
    """

    change: str = ""
    warning: str = ""


def has_unseen_data(experiment: Experiment) -> bool:
    """Whether the fingerprint has only the first batch of the training data."""
    task = experiment.task
    return not (isinstance(task.stream, Stream) or task.data_digest or experiment.privacy)


def replay_batches(
    experiment: Experiment, folder: Path, record: Record, *, is_finished: bool
) -> Replay:
    """Compares the batches of an experiment with those on which a run was trained."""
    stream = experiment.task.stream
    if not is_finished and (getattr(stream, "not_resumable", "") or is_streaming(stream)):
        return Replay()
    last_step = max(step_folders.steps(folder / CHECKPOINTS), default=0)
    digests = manifest.read_extra(folder / CHECKPOINTS / str(last_step)).get(EXTRA, {})
    # The user was told of the changes during the run, and the fingerprint has the batch of step 0.
    first_step = max([1, *(change["step"] for change in recorded_changes(record))])
    if record.get("init_from"):  # The earlier steps belong to another run.
        first_step = max(first_step, min(map(int, digests), default=0))
    deadline = time.monotonic() + (MAX_REPLAY_SECONDS if is_finished else MAX_RESUME_SECONDS)

    step = first_step
    while str(step) in digests and jax.process_count() == 1 and time.monotonic() < deadline:
        try:
            digest = fingerprint(stream.batch(step))
            if digest != digests[str(step)]:
                if digest == fingerprint(stream.batch(step)):
                    cause = getattr(stream, "why_batches_may_differ", "")
                    change = f"the training data of step {step + 1}"
                    return Replay(change=f"{change}; {cause}" if cause else change)
                break  # The stream is not a function of the step.
        except Refused:  # The source cannot be read again.
            break
        step += 1
    if step >= last_step or not is_finished:
        return Replay()
    return Replay(
        warning=f"this finished run is kept, but its training data were compared only up to step {step:,} "
        f"of {last_step:,}; if you have changed them, train in another folder"
    )
