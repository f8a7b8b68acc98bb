"""Lets all processes stop before a step that one of them cannot take, such as one without a batch.

JAX's agreement after SIGTERM cannot do that: it notices a request late, and then chooses a step after those
that have begun. Here a thread of each process waits for a notice, so a step costs no message.
"""

import contextlib
import threading
import time
from typing import NamedTuple, Self

from jaxdist.processes import coordinator
from jaxdist.processes.lifecycle import exits
from jaxdist.utils import error_texts

ANSWER_SECONDS = 60.0
LISTEN_MILLISECONDS = 3_600_000
REQUESTED = "requested"
CLOSED = "closed"
# The first error of a launch is reported and decides on a restart, so the other processes wait with theirs.
YIELD_SECONDS = 10.0


class AgreedFailure(Exception):
    """All processes raise this at the same step if one has failed, so that they can still save.

    Args:
      problem: says which process has failed.
      error: the error of this process, if it has one.
    """

    def __init__(self, problem: str, error: Exception | None) -> None:
        super().__init__(problem)
        self._error = error

    def wait_for_error(self) -> Exception:
        """The error with which this process ends, once all have saved."""
        if self._error is not None:
            return self._error
        time.sleep(YIELD_SECONDS)
        return RuntimeError(f"{self}; its own error says why")


class Stop(NamedTuple):
    """The point at which all processes stop.

    Attributes:
      step: the number of steps that they take.
      process: the one that has asked for it.
      is_wanted: whether the run was asked to stop while that process waited. Otherwise it has failed.
    """

    step: int
    process: int
    is_wanted: bool = False


class StopAgreement:
    """A context that all processes enter at the same step."""

    def __init__(self, step: int) -> None:
        self._key = coordinator.make_unique_key("agreed stop")
        self._thread = threading.Thread(target=self._listen, name="jaxdist-stop", daemon=True)
        # It guards all fields below, and no step begins while the processes negotiate.
        self._changed = threading.Condition()
        self._begun_steps = step
        self._requests: list[Stop] = []
        self._round = 0
        self._is_closed = False
        self._stop: Stop | None = None

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and exits.is_runtime_failure(error):  # The coordinator may be gone.
            return
        with self._changed:
            while not self._is_closed:
                self._start_round(CLOSED)

    def request(self, step: int, *, is_wanted: bool = False) -> None:
        """Asks all processes to stop after so many steps, and waits for their answers."""
        rank, _ = coordinator.rank_and_size()
        with self._changed:
            self._requests.append(Stop(step, rank, is_wanted))
            if not self._is_closed:
                self._start_round(REQUESTED)

    def begin(self, steps: range) -> Stop | None:
        """Notes that this process takes these steps, unless it returns the stop that comes before them."""
        with self._changed:
            if self._stop is not None and self._stop.step == steps.start:
                return self._stop
            self._begun_steps = steps.stop
            return None

    def _start_round(self, notice: str) -> None:
        current_round = self._round
        with contextlib.suppress(RuntimeError):  # The first notice of a round counts.
            coordinator.get_client().key_value_set(f"{self._key}/{current_round}", notice)
        if not self._changed.wait_for(
            lambda: self._is_closed or self._round > current_round, ANSWER_SECONDS
        ):
            self._is_closed = True

    def _listen(self) -> None:
        # The training itself reports a lost coordinator.
        with contextlib.suppress(RuntimeError):
            while self._wait_for_notice() == REQUESTED:
                with self._changed:
                    self._stop = self._negotiate()
                    self._round += 1
                    self._changed.notify_all()
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _wait_for_notice(self) -> str:
        key = f"{self._key}/{self._round}"
        while True:
            try:
                return coordinator.get_client().blocking_key_value_get(key, LISTEN_MILLISECONDS)
            except RuntimeError as error:
                if not error_texts.search(error_texts.TIMEOUT, error):
                    raise

    def _negotiate(self) -> Stop | None:
        """The earliest request; None if a process is already past it, or does not answer."""
        position = [self._begun_steps, self._requests]
        positions = coordinator.all_gather_json(self._key, position, seconds=ANSWER_SECONDS)
        if None in positions:
            return None

        stop = min(Stop(*request) for _, requests in positions for request in requests)
        if any(begun_steps > stop.step for begun_steps, _ in positions):
            return None
        return stop
