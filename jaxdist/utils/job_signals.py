"""Keeps the signals that stop a job away from its helper processes.

Ctrl-C and schedulers signal every process of a job. A run then finishes its step and saves, for which it
still needs its helpers.
"""

import contextlib
import signal
from collections.abc import Iterator

JOB_SIGNALS = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGXCPU,
)


@contextlib.contextmanager
def block_job_signals() -> Iterator[None]:
    """Blocks the signals in this thread. Processes and threads that start meanwhile inherit that."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
