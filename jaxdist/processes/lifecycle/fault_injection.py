"""Injects faults for tests: kills, stops or fails a process in a given phase of a given step.

    JAXDIST_TEST_FAULTS=1 JAXDIST_FAULT_PLAN="kill:2@step=17,raise:1@data=5/1" jaxdist launch ...

`ACTION:PROCESS@PHASE=STEP` acts when the process enters that phase of that step in the first attempt of the
job. A suffix `/K` selects the attempt after K restarts. `=*` matches any step, `/*` any attempt. With several
steps per call only the first step of each call can match, so plan faults for `steps_per_call=1`.

`kill`, `stop` and `term` send signals, `raise` raises an exception, `hang` sleeps forever, and `hold` sleeps
forever while holding the interpreter lock. Without JAXDIST_TEST_FAULTS=1 the plan is ignored.
"""

import ctypes
import os
import re
import signal
import time
from collections.abc import Mapping
from typing import NamedTuple

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol

ACTIONS = ("kill", "stop", "hang", "hold", "raise", "term")
SIGNALS = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP, "term": signal.SIGTERM}


class Fault(NamedTuple):
    """One planned fault.

    Attributes:
      action: one of `ACTIONS`.
      process: number of the process.
      phase: the phase, a key of `heartbeats.PHASES`; the fault happens when it begins.
      step: the step. None means any.
      attempt: number of restarts before the fault. None means any.
    """

    action: str
    process: int
    phase: str
    step: int | None
    attempt: int | None


def read_plan(environment: Mapping[str, str] = os.environ) -> tuple[Fault, ...]:
    """Reads the plan from the environment; empty without JAXDIST_TEST_FAULTS=1.

    Raises:
      Refused: a fault does not have the format that the module docstring describes.

    Example:
      >>> read_plan({"JAXDIST_TEST_FAULTS": "1", "JAXDIST_FAULT_PLAN": "kill:2@step=17"})
      (Fault(action='kill', process=2, phase='step', step=17, attempt=0),)
      >>> read_plan({"JAXDIST_FAULT_PLAN": "kill:2@step=17"})
      ()
    """
    if environment.get(protocol.TEST_FAULTS) != "1":
        return ()
    entries = environment.get(protocol.FAULT_PLAN, "").split(",")
    return tuple(_parse_fault(entry) for entry in entries if entry)


def _parse_fault(text: str) -> Fault:
    match = re.fullmatch(r"([a-z]+):(\d+)@([a-z]+)=(\d+|\*)(?:/(\d+|\*))?", text)
    if match is None or match[1] not in ACTIONS:
        raise Refused(
            f"{protocol.FAULT_PLAN}: {text!r}: expected ACTION:PROCESS@PHASE=STEP with one of "
            f"{', '.join(ACTIONS)}; write kill:1@step=17"
        )

    action, process, phase, step, attempt = match.groups(default="0")
    return Fault(
        action,
        int(process),
        phase,
        _parse_number_or_wildcard(step),
        _parse_number_or_wildcard(attempt),
    )


def _parse_number_or_wildcard(text: str) -> int | None:
    return None if text == "*" else int(text)


def read_restart_count(environment: Mapping[str, str] = os.environ) -> int:
    """The number of restarts of this job so far, as set by the supervisor."""
    text = environment.get(protocol.RESTARTS, "")
    return int(text) if text.isdecimal() else 0


def inject(plan: tuple[Fault, ...], process: int, phase: str, step: int) -> None:
    """Triggers the faults planned for this phase and step.

    Raises:
      RuntimeError: the action of the fault is `raise`.
    """
    for fault in plan:
        if fault.process != process or fault.phase != phase:
            continue
        if fault.step not in (None, step) or fault.attempt not in (None, read_restart_count()):
            continue

        if fault.action == "raise":
            raise RuntimeError(f"injected fault in phase {phase} of step {step}")
        while fault.action == "hang":
            time.sleep(1000)
        while fault.action == "hold":
            # PyDLL keeps the interpreter lock during the call, so no other Python thread runs.
            ctypes.PyDLL(None).sleep(1000)
        os.kill(os.getpid(), SIGNALS[fault.action])
