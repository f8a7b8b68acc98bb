"""Traces some steps with JAX's profiler, into `profile/` of a run's folder, for XProf or Perfetto.

The steps are those of the experiment's `profile`, or the next ones if `jaxdist status --trace` asks for them.
"""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.supervise import trace_request
from jaxdist.storage import paths, run_files

Steps = tuple[int, int]
POLL_SECONDS = 0.5  # How often to check for a request.


def check_folder(folder: Path, steps: Steps | None) -> None:
    """Checks that the profiler can write to the run's folder.

    Raises:
      Refused: the folder is in object storage.
    """
    if steps is not None and paths.is_remote(folder):
        raise Refused(
            f"profile={steps} and {folder}: traces are only written to a local folder; leave profile out"
        )


class Profiler:
    """Starts and stops JAX's profiler at the right steps, in a `with` block.

    Args:
      folder: the run's folder.
      steps: the first and the last step to trace, counted from 1. None means only those that somebody asks
        for. If a run resumes between the two, the trace starts there.
    """

    def __init__(self, folder: Path, steps: Steps | None) -> None:
        self._folder, self._process, self._looked = (
            folder,
            coordinator.rank_and_size()[0],
            time.monotonic(),
        )
        self._planned = range(steps[0] - 1, steps[1]) if steps else range(0)
        self._traced = range(0)  # the steps of the trace that is being taken
        self._requested = False

    def __enter__(self) -> Profiler:
        return self

    def __exit__(self, *_: Any) -> None:
        self._end()

    def before_step(self, done: int, state: Any) -> None:
        """Starts or stops the trace, given the number of completed steps and the state after them."""
        if self._traced:
            if done >= self._traced.stop:
                jax.block_until_ready(state)
                self._end()
        elif done in self._planned:
            self._begin(range(done, self._planned.stop), requested=False)
        elif time.monotonic() - self._looked >= POLL_SECONDS:
            self._looked = time.monotonic()
            if count := trace_request.take_request(self._folder, self._process):
                self._begin(range(done, done + count), requested=True)

    def _end(self) -> None:
        if not self._traced:
            return
        first, self._traced = self._traced.start + 1, range(0)
        with self._answering_errors():
            jax.profiler.stop_trace()
            self._answer({"folder": str(trace_folder(self._folder).absolute()), "first": first})

    def _begin(self, steps: range, *, requested: bool) -> None:
        self._requested = requested
        with self._answering_errors():  # The user's own code may be tracing already.
            jax.profiler.start_trace(str(trace_folder(self._folder)))
            self._traced = steps

    @contextlib.contextmanager
    def _answering_errors(self) -> Iterator[None]:
        """Reports a failure of a requested trace to the requester, so that it does not end the run."""
        try:
            yield
        except (OSError, RuntimeError) as error:
            if not self._requested:
                raise
            self._answer({"error": str(error)})

    def _answer(self, words: dict[str, str | int]) -> None:
        if self._requested:
            trace_request.write_answer(self._folder, self._process, words)


def trace_folder(folder: Path) -> Path:
    """The folder for a process's trace: processes on one host would overwrite each other's files.

    For a run in object storage it is on this host, beside the status files.
    """
    near = run_files.status_folder(folder) if paths.is_remote(folder) else folder
    name = () if jax.process_count() == 1 else (f"process_{coordinator.rank_and_size()[0]}",)
    return near.joinpath("profile", *name)
