"""Distinguishes a second request to stop, which means "at once", from echoes of the first one."""

import time
from collections.abc import Callable

from jaxdist.utils import terminal

REPEAT_SECONDS = 1.0


def requests(clock: Callable[[], float] = time.monotonic) -> Callable[[int], bool]:
    """Returns `asks(number)`, which tells whether a signal is a new request to stop.

    One request can send several signals: `timeout` sends SIGTERM to its command and to all of its group, srun
    and mpirun send it after the SIGINT of a terminal, and when a terminal closes, both the kernel and the
    shell send SIGHUP. So only the same signal asks again, after a second or more, and SIGHUP never does.

    Args:
      clock: `clock()` returns seconds.

    Example:
      >>> import signal
      >>> asks = requests(iter([0.0, 0.1, 2.0, 3.0]).__next__)
      >>> [asks(number) for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGINT, signal.SIGTERM)]
      [True, False, False, True]
    """
    came: dict[int, float] = {}

    def asks(number: int) -> bool:
        now = clock()
        if number not in came:
            came[number] = now
            return len(came) == 1
        return number != terminal.NUMBER and now - came[number] >= REPEAT_SECONDS

    return asks
