"""Distinguishes a second request to stop, which means "at once", from echoes of the first one."""

import time
from collections.abc import Callable

from jaxdist.utils import terminal

REPEAT_SECONDS = 1.0


class RequestFilter:
    """Decides which signals are new requests to stop.

    One request can send several signals: `timeout` sends SIGTERM to its command and to all of its group, srun
    and mpirun send it after the SIGINT of a terminal, and when a terminal closes, both the kernel and the
    shell send SIGHUP. So only the same signal asks again, after a second or more, and SIGHUP never does.

    Args:
      clock: `clock()` returns seconds.

    Example:
      >>> import signal
      >>> request_filter = RequestFilter(iter([0.0, 0.1, 2.0, 3.0]).__next__)
      >>> numbers = [signal.SIGTERM, signal.SIGTERM, signal.SIGINT, signal.SIGTERM]
      >>> [request_filter.is_new_request(number) for number in numbers]
      [True, False, False, True]
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._first_times: dict[int, float] = {}

    def is_new_request(self, number: int) -> bool:
        """Records that a signal has arrived, and returns whether it is a request rather than an echo."""
        now = self._clock()
        if number not in self._first_times:
            self._first_times[number] = now
            return len(self._first_times) == 1
        return number != terminal.NUMBER and now - self._first_times[number] >= REPEAT_SECONDS
