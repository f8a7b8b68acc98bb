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

TELL_SECONDS = 1.0  # minimum time between two reports of a process
LONGEST_SECONDS = 3600.0  # maximum time between two reports; the watchdog ends the wait earlier
MORE = ""  # marks a progress report; every other message is a JSON value


class Exchange(NamedTuple):
    """Functions that all processes call in the same order.

    Attributes:
      tell: `tell()` reports progress, from any thread.
      collect: `collect(value)` returns the JSON values of all processes, ordered by process, in process 0;
        the others do not wait, and get an empty list.
      announce: `announce(value)` returns the value of process 0 in every process; the others wait for it.
    """

    tell: Callable[[], None]
    collect: Callable[[Any], list[Any]]
    announce: Callable[[Any], Any]


def exchange(name: str, heartbeat: Callable[[], None]) -> Exchange:
    """Begins an exchange; threads may use it while the training loop runs.

    Args:
      name: name of the task; all processes must use the same names in the same order.
      heartbeat: called in this process whenever it, or a process that it waits for, reports progress.

    Example:
      >>> seen = []
      >>> tell, collect, announce = exchange("save", lambda: seen.append("moved"))
      >>> tell(); collect({"bytes": 7}), announce("done"), seen
      ([{'bytes': 7}], 'done', ['moved'])
    """
    mine, count = coordinator.rank_and_size()
    if count == 1:
        return Exchange(heartbeat, lambda value: [value], lambda value: value)
    key, store = coordinator.unique_key(name), coordinator.client()
    sending, reported, sent = threading.Lock(), time.monotonic(), 0
    read = [0] * count

    def send(text: str) -> None:
        nonlocal sent
        with sending:
            store.key_value_set(f"{key}/{mine}/{sent}", text)
            sent += 1

    def tell() -> None:
        nonlocal reported
        heartbeat()
        if (instant := time.monotonic()) - reported >= TELL_SECONDS:
            reported = instant
            send(MORE)

    def receive(process: int) -> Any:
        while True:
            place = f"{key}/{process}/{read[process]}"
            text = store.blocking_key_value_get(place, int(1000 * LONGEST_SECONDS))
            read[process] += 1
            if text != MORE:
                return json.loads(text)
            (heartbeat if mine else tell)()

    def collect(value: Any) -> list[Any]:
        if mine:
            send(json.dumps(value))
            return []
        values = [value, *[receive(process) for process in range(1, count)]]
        _forget_previous(store, key)
        return values

    def announce(value: Any) -> Any:
        if mine:
            return receive(0)
        send(json.dumps(value))
        return value

    return Exchange(tell, collect, announce)


def _forget_previous(store: Any, key: str) -> None:
    """Removes the messages of the previous exchange.

    All processes have read them, because all have reached the current exchange.
    """
    name, _, number = key.rpartition("/")
    if int(number) > 1:
        store.key_value_delete(f"{name}/{int(number) - 1}")
