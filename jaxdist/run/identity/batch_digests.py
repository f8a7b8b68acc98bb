"""Remembers the first batches of a stream whose data a fingerprint cannot see, to compare them later."""

import contextlib
import time
from collections.abc import Mapping, Sequence
from typing import Any

import jax

from jaxdist.data.stream import Stream
from jaxdist.errors import Refused
from jaxdist.run.batch_loading import is_streaming
from jaxdist.run.experiment import Experiment
from jaxdist.run.identity.difference import Difference, Kind
from jaxdist.run.identity.handshake import fingerprint
from jaxdist.storage.run_files import DOUBTS
from jaxdist.storage.stored_run import StoredRun, list_entries
from jaxdist.type_aliases import PyTree
from jaxdist.utils.result_warnings import ignore_warnings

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


def has_unseen_data(experiment: Experiment) -> bool:
    """Whether the fingerprint has only the first batch of the training data."""
    task = experiment.task
    return not (isinstance(task.stream, Stream) or task.data_digest or experiment.privacy)


def replay_batches(
    experiment: Experiment, stored: StoredRun, *, is_finished: bool
) -> list[Difference]:
    """Compares the batches of an experiment with those on which a run was trained.

    Args:
      is_finished: whether no device waits, which leaves more time for the comparison.
    """
    stream = experiment.task.stream
    is_costly = getattr(stream, "not_resumable", "") or is_streaming(stream)
    if not has_unseen_data(experiment) or (is_costly and not is_finished):
        return []

    last_step = stored.saved_step or 0
    digests = stored.read_extra(last_step).get(EXTRA, {})
    # The user was told of the changes during the run, and the fingerprint has the batch of step 0.
    entries = [*stored.changes, *list_entries(stored.record, DOUBTS)]
    step = max([1, *(entry["step"] for entry in entries)])
    if stored.init_from or experiment.start:  # The earlier steps belong to another training.
        step = max(step, min(map(int, digests), default=0))
    deadline = time.monotonic() + (MAX_REPLAY_SECONDS if is_finished else MAX_RESUME_SECONDS)

    # The step at which a source ends or cannot be read again is where the comparison ends.
    with contextlib.suppress(Refused), ignore_warnings():
        while str(step) in digests and jax.process_count() == 1 and time.monotonic() < deadline:
            digest = fingerprint(stream.batch(step))
            if digest == digests[str(step)]:
                step += 1
                continue
            if not _repeats_batch(stream, step, digest):
                break
            cause = getattr(stream, "why_batches_may_differ", "")
            description = "; ".join(filter(None, [f"the training data of step {step + 1}", cause]))
            return [Difference("batches", Kind.RESULT, description)]

    if step >= last_step or not is_finished:
        return []
    description = f"the training data were compared only up to step {step:,} of {last_step:,}"
    return [Difference("later_batches", Kind.UNCOMPARED, description)]


def _repeats_batch(stream: Any, step: int, digest: str) -> bool:
    """Whether a stream is a function of the step."""
    stream.batch(0)  # It may remember its latest batch.
    is_fresh = getattr(stream, "has_fresh_batches", False)
    return not is_fresh and fingerprint(stream.batch(step)) == digest
