"""Ends the batches of a run if one fails, or is late at a request to stop, so that the run can save.

Several processes end them at the same step. With local steps one may be past that step, because no step waits
for the network. The run then falls back to its last checkpoint.
"""

import contextlib
import itertools
from collections import deque
from collections.abc import Callable, Iterator

from jaxdist.data.prefetching import Prefetcher
from jaxdist.processes import signals
from jaxdist.processes.agreed_stop import AgreedFailure, StopAgreement
from jaxdist.processes.interruption import POLL_SECONDS, Interrupted
from jaxdist.type_aliases import PyTree

Parts = list[tuple[range, PyTree]]  # see `batch_loading.batches_of`

# A process begins a call once the call two before it has ended. If that has a collective, no process can
# therefore begin a call whose batch another has not loaded.
RESERVED_CALLS = 2


@contextlib.contextmanager
def prefetch_alone(load: Callable[[int], Parts]) -> Iterator[Iterator[Parts]]:
    """`data.prefetch` for one process, which raises `Interrupted` rather than wait at a request to stop."""

    def hand_out(prefetcher: Prefetcher) -> Iterator[Parts]:
        while _wait_unless_stopped(prefetcher):
            yield prefetcher.take()
        raise Interrupted

    with _open_prefetcher(load) as prefetcher:
        yield hand_out(prefetcher)


@contextlib.contextmanager
def prefetch_together(
    load: Callable[[int], Parts],
    call: Callable[[int], range],
    *,
    end: int,
) -> Iterator[Iterator[Parts]]:
    """`prefetch_alone` for several processes, which raises `AgreedFailure` for an error of any loader.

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

    def hand_out(prefetcher: Prefetcher) -> Iterator[Parts]:
        reserve: deque[Parts] = deque()
        has_given_up = False
        for number in itertools.count():
            while len(reserve) <= RESERVED_CALLS and not has_given_up:
                if _wait_unless_stopped(prefetcher):
                    reserve.append(prefetcher.take())
                else:
                    # The others may have begun the calls in the reserve, so this process takes them too.
                    has_given_up = True
                    agreement.request(call(number + len(reserve)).start, is_wanted=True)

            stop = agreement.begin(call(number))
            if stop is not None and stop.is_wanted:
                raise Interrupted
            if stop is not None:
                problem = f"process {stop.process} could not load the batch after step {stop.step}"
                raise AgreedFailure(problem, errors.get(number))
            parts = reserve.popleft() if reserve else prefetcher.take()
            if number in errors:
                errors[number].add_note(
                    "This step is not saved: another process is past it, or has ended."
                )
                raise errors[number]
            yield parts
            if call(number).stop >= end:
                return

    with agreement, _open_prefetcher(load_or_request_stop) as prefetcher:
        yield hand_out(prefetcher)


@contextlib.contextmanager
def _open_prefetcher(load: Callable[[int], Parts]) -> Iterator[Prefetcher]:
    """A run that stops leaves the thread behind, if that still waits for a batch."""
    prefetcher = Prefetcher(load, 0)
    try:
        yield prefetcher
    finally:
        while not prefetcher.close(POLL_SECONDS) and not signals.is_stop_pending():
            pass


def _wait_unless_stopped(prefetcher: Prefetcher) -> bool:
    """Returns True when the next batch is ready, and False if it is late while the run should stop."""
    while not prefetcher.wait(POLL_SECONDS):
        if signals.is_stop_pending():
            return False
    return True
