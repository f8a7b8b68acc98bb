"""Exchanges values between processes during long tasks, with heartbeats for those that wait.

Every process reports its progress to process 0, which reports to all. So the watchdog of a process that waits
does not end it while any other process makes progress. If all reports stop, the stall timeout of
`jaxdist/processes/lifecycle/watchdog.py` expires.
"""

import json
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from jaxdist.processes import coordinator

REPORT_SECONDS = 1.0  # A process reports its progress at most this often.
TIMEOUT_SECONDS = 3600.0  # The watchdog ends a wait for the next report earlier than this.
PROGRESS = ""  # This marks a progress report. Every other message is a JSON value.


class Exchange(NamedTuple):
    """Functions that all processes call in the same order.

    Attributes:
      report_progress: `report_progress()` reports progress, from any thread.
      collect: `collect(value)` returns the JSON values of all processes, ordered by process, in process 0;
        the others do not wait, and get an empty list.
      announce: `announce(value)` returns the value of process 0 in every process; the others wait for it.
    """

    report_progress: Callable[[], None]
    collect: Callable[[Any], list[Any]]
    announce: Callable[[Any], Any]


def begin_exchange(name: str, heartbeat: Callable[[], None]) -> Exchange:
    """Begins an exchange; threads may use it while the training loop runs.

    Args:
      name: name of the task; all processes must use the same names in the same order.
      heartbeat: called in this process whenever it, or a process that it waits for, reports progress.

    Example:
      >>> seen = []
      >>> report_progress, collect, announce = begin_exchange("save", lambda: seen.append("moved"))
      >>> report_progress(); collect({"bytes": 7}), announce("done"), seen
      ([{'bytes': 7}], 'done', ['moved'])
    """
    rank, process_count = coordinator.rank_and_size()
    if process_count == 1:
        return Exchange(heartbeat, lambda value: [value], lambda value: value)

    channel = _Channel(coordinator.make_unique_key(name), rank, process_count, heartbeat)
    return Exchange(channel.report_progress, channel.collect, channel.announce)


class _Channel:
    """Implements an `Exchange` by numbered messages in the coordinator's store: `KEY/SENDER/NUMBER`."""

    def __init__(
        self, key: str, rank: int, process_count: int, heartbeat: Callable[[], None]
    ) -> None:
        self._key = key
        self._rank = rank
        self._process_count = process_count
        self._heartbeat = heartbeat
        self._store = coordinator.get_client()
        self._send_lock = threading.Lock()
        self._last_report_time = time.monotonic()
        self._sent_count = 0
        self._received_counts = [0] * process_count

    def report_progress(self) -> None:
        """Tells the watchdog, and now and then the waiting processes, that the task advances."""
        self._heartbeat()
        now = time.monotonic()
        if now - self._last_report_time >= REPORT_SECONDS:
            self._last_report_time = now
            self._send(PROGRESS)

    def collect(self, value: object) -> list[object]:
        """Gathers the values of all processes in process 0."""
        if self._rank != 0:
            self._send(json.dumps(value))
            return []

        values = [value]
        for sender in range(1, self._process_count):
            values.append(self._receive(sender))
        self._delete_previous_exchange()
        return values

    def announce(self, value: object) -> object:
        """Broadcasts the value of process 0."""
        if self._rank != 0:
            return self._receive(0)
        self._send(json.dumps(value))
        return value

    def _send(self, message: str) -> None:
        with self._send_lock:
            self._store.key_value_set(f"{self._key}/{self._rank}/{self._sent_count}", message)
            self._sent_count += 1

    def _receive(self, sender: int) -> object:
        while True:
            key = f"{self._key}/{sender}/{self._received_counts[sender]}"
            message = self._store.blocking_key_value_get(key, int(1000 * TIMEOUT_SECONDS))
            self._received_counts[sender] += 1
            if message != PROGRESS:
                return json.loads(message)

            if self._rank == 0:
                self.report_progress()  # The others listen only to process 0.
            else:
                self._heartbeat()

    def _delete_previous_exchange(self) -> None:
        # All processes have read its messages, because all have reached the current exchange.
        name, _, number = self._key.rpartition("/")
        if int(number) > 1:
            self._store.key_value_delete(f"{name}/{int(number) - 1}")
