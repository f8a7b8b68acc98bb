"""Lets all processes stop at the same step after a signal, if JAX's preemption service is switched off."""

import contextlib
import threading
from collections.abc import Callable, Iterator

from jaxdist.processes import coordinator
from jaxdist.processes.agreed_stop import ANSWER_SECONDS
from jaxdist.type_aliases import StopRequested

POLL_SECONDS = 0.5


@contextlib.contextmanager
def agree_on_stop_point(is_stop_pending: Callable[[], bool]) -> Iterator[StopRequested]:
    """Yields `stop()`, which returns True from the same call on in all processes. A call sends nothing.

    Args:
      is_stop_pending: returns whether any process was asked to stop. A thread polls it.
    """
    name = coordinator.make_unique_key("stop point")
    has_ended = threading.Event()
    lock = threading.Lock()  # No process passes a point while they negotiate.
    passed_points = 0
    stop_point: int | None = None

    def negotiate() -> None:
        nonlocal stop_point
        while not has_ended.wait(POLL_SECONDS):
            if not is_stop_pending():
                continue
            # A process that does not answer has taken its last step, or is lost.
            with lock, contextlib.suppress(RuntimeError):
                counts = coordinator.all_gather_json(name, passed_points, seconds=ANSWER_SECONDS)
                if None not in counts:
                    stop_point = max(counts)
            return

    def stop() -> bool:
        nonlocal passed_points
        with lock:
            passed_points += 1
            return stop_point is not None and passed_points > stop_point

    threading.Thread(target=negotiate, name="jaxdist-stop-point", daemon=True).start()
    try:
        yield stop
    finally:
        has_ended.set()
