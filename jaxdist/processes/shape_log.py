"""Notices that one process changes the shapes of its calls and another does not, before they would hang.

A process whose shapes change waits until its two neighbors by rank have reached the same call. One whose
shapes stay waits for nothing: a timer tells the coordinator how far it has come.
"""

import contextlib
import json
import threading
import time
from collections import deque
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes import coordinator, json_exchange
from jaxdist.processes.equal_values import SAME_SHAPE

REPORT_SECONDS = 1.0
SHORTEST_PAUSE_SECONDS = 0.001
LONGEST_PAUSE_SECONDS = 0.1


class ShapeLog:
    """The shapes of a series of calls, which all processes make in the same order; needs a coordinator."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._key = coordinator.make_unique_key(f"shapes of {name}")
        self._rank, self._process_count = coordinator.rank_and_size()
        self._calls = 0
        self._shapes = ""
        # A neighbor waits for this process at each change, so it is at most one change ahead.
        self._changes: deque[tuple[int, str]] = deque(maxlen=2)
        self._is_report_due = False
        # The first lock keeps a record consistent, and the second keeps the reports in their order.
        self._record_lock = threading.Lock()
        self._report_lock = threading.Lock()

    def count_call(self, shapes: str) -> None:
        """Notes a call without waiting."""
        with self._record_lock:
            self._calls += 1
            self._shapes = shapes
            was_due = self._is_report_due
            self._is_report_due = True
        if not was_due:
            threading.Timer(REPORT_SECONDS, self._report_late).start()

    def agree_on_change(self, shapes: str) -> None:
        """Notes a call with other shapes than before, and waits until the neighbors have made it too.

        Raises:
          Refused: a neighbor has made this call with other shapes.
        """
        with self._record_lock:
            self._calls += 1
            self._shapes = shapes
            self._changes.append((self._calls, shapes))
        self._report()

        for neighbor in {(self._rank + offset) % self._process_count for offset in (-1, 1)}:
            record = self._wait_for(neighbor)
            changes = dict(record["changes"])
            if changes.get(self._calls) != shapes:
                raise Refused(
                    f"batch number {self._calls} of {self._name} has {shapes} in process {self._rank} and "
                    f"{changes.get(self._calls, record['shapes'])} in process {neighbor}: expected the same "
                    f"in every process; {SAME_SHAPE}"
                )

    def _wait_for(self, neighbor: int) -> dict[str, Any]:
        client = coordinator.get_client()
        milliseconds = int(1000 * json_exchange.WAIT_SECONDS)
        pause = SHORTEST_PAUSE_SECONDS
        while True:
            record = json.loads(
                client.blocking_key_value_get(f"{self._key}/{neighbor}", milliseconds)
            )
            if record["calls"] >= self._calls:
                return record
            time.sleep(pause)
            pause = min(1.5 * pause, LONGEST_PAUSE_SECONDS)

    def _report(self) -> None:
        with self._report_lock:
            with self._record_lock:
                record = {"calls": self._calls, "shapes": self._shapes, "changes": [*self._changes]}
            key = f"{self._key}/{self._rank}"
            coordinator.get_client().key_value_set(key, json.dumps(record), allow_overwrite=True)

    def _report_late(self) -> None:
        with self._record_lock:
            self._is_report_due = False
        with contextlib.suppress(RuntimeError):  # The job may have ended meanwhile.
            self._report()
