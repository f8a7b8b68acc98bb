"""Ends the batches of all processes at the same step if the loader of one fails, so that they can save."""

import contextlib
import time
from collections import deque
from collections.abc import Callable, Iterator

from jaxdist import data
from jaxdist.processes.agreed_stop import Stop, StopAgreement
from jaxdist.type_aliases import PyTree

Parts = list[tuple[range, PyTree]]  # see `batch_loading.batches_of`

# A process begins a call once the call two before it has ended. If that has a collective, no process can
# therefore begin a call whose batch another has not loaded.
RESERVED_CALLS = 2
# The first error of a launch is reported and decides on a restart, so the other processes wait with theirs.
YIELD_SECONDS = 10.0


class LoadingStopped(Exception):
    """All processes raise this before the same step, for which one of them has no batch."""

    def __init__(self, stop: Stop, error: Exception | None) -> None:
        super().__init__(f"process {stop.process} could not load the batch after step {stop.step}")
        self._error = error

    def wait_for_error(self) -> Exception:
        """The error with which this process ends, once all have saved."""
        if self._error is not None:
            return self._error
        time.sleep(YIELD_SECONDS)
        return RuntimeError(f"{self}; its own error says why")


@contextlib.contextmanager
def prefetch_together(
    load: Callable[[int], Parts], call: Callable[[int], range], *, end: int
) -> Iterator[Iterator[Parts]]:
    """`data.prefetch` for several processes, which raises `LoadingStopped` for an error of any loader.

    Args:
      load: `load(number)` returns the batches of a call.
      call: `call(number)` returns its steps.
      end: the number of steps of the run.
    """
    agreement = StopAgreement(call(0).start)
    errors: dict[int, Exception] = {}

    def load_or_request_stop(number: int) -> Parts:
        if errors or (number and call(number - 1).stop >= end):
            return []
        try:
            return load(number)
        except Exception as error:
            errors[number] = error
            agreement.request(call(number).start)
            return []

    def hand_out(loaded: Iterator[Parts]) -> Iterator[Parts]:
        reserve = deque(next(loaded) for _ in range(RESERVED_CALLS))
        for number, parts in enumerate(loaded):
            reserve.append(parts)
            stop = agreement.begin(call(number))
            if stop is not None:
                raise LoadingStopped(stop, errors.get(number))
            if number in errors:
                errors[number].add_note(
                    "This step is not saved: another process is past it, or has ended."
                )
                raise errors[number]
            yield reserve.popleft()
            if call(number).stop >= end:
                return

    with agreement, data.prefetch(load_or_request_stop, 0) as loaded:
        yield hand_out(loaded)
