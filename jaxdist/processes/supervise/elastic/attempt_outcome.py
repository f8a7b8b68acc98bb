"""Finds out how an attempt of an elastic job has ended, from what its launchers report."""

import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise import diagnosis
from jaxdist.processes.supervise.diagnosis import AttemptEnd, Process
from jaxdist.processes.supervise.elastic import attempts, launchers
from jaxdist.processes.supervise.elastic.attempts import Attempt
from jaxdist.processes.supervise.elastic.launchers import Launcher

Living = Mapping[str, Launcher]


class RemoteProcess(NamedTuple):
    """A process of any launcher, as that launcher has reported it.

    Attributes:
      folder: the run folder.
      token: identifies the launcher.
      place: its index among the processes of the launcher.
    """

    folder: Path
    token: str
    place: int

    def poll(self) -> int | None:
        """The exit code, or None while the process runs."""
        launcher = launchers.read(self.folder, self.token)
        if launcher is None:  # The launcher has left, and has killed its processes.
            return protocol.RESTART
        return launcher.codes[self.place] if self.place < len(launcher.codes) else None


def codes(attempt: Attempt, living: Living) -> list[int | None]:
    """The exit codes of all processes of an attempt, by process.

    A process that runs, or has not been started yet, has None.
    """
    reported: list[int | None] = []
    for token, (_, count) in attempt.ranks.items():
        launcher = living.get(token)
        known = launcher.codes if launcher and launcher.attempt == attempt.key else ()
        reported += [*known, *[None] * (count - len(known))]
    return reported


def is_over(attempt: Attempt, living: Living) -> bool:
    """Whether all processes have ended, or some failed, froze or were lost with their launcher."""
    ended = codes(attempt, living)
    return (
        any(ended)
        or None not in ended
        or any(token not in living or living[token].frozen for token in attempt.ranks)
    )


def lost(attempt: Attempt, living: Living, known: Living) -> AttemptEnd | None:
    """Diagnoses an attempt that has lost a launcher. Returns None if all launchers are alive.

    Args:
      living: the launchers that are alive.
      known: all launchers that were ever seen.
    """
    gone = [token for token in attempt.ranks if token not in living]
    if not gone:
        return None
    hosts = ", ".join(known[token].host if token in known else "unknown" for token in gone)
    count = sum(attempt.ranks[token][1] for token in gone)
    cause = f"lost {hosts}, with {count} of {attempt.processes} processes"
    return AttemptEnd(protocol.RESTART, cause, True)


def end(
    folder: Path, attempt: Attempt, living: Living, *, local: Mapping[str, Sequence[Process]]
) -> AttemptEnd:
    """Diagnoses an attempt that ended while all its launchers are alive.

    Args:
      folder: the run folder.
      living: the launchers that are alive.
      local: by launcher, processes that can be asked directly.
    """
    frozen = [living[token].frozen for token in attempt.ranks if living[token].frozen]
    if frozen:
        return AttemptEnd(*cast(Any, frozen[0]))
    errors, ended = attempts.errors_folder(folder, attempt.number), codes(attempt, living)
    if not any(ended):
        return diagnosis.of_done(errors, [signal.SIGTERM] if attempt.stop else [])
    started = [
        process
        for token, (_, count) in attempt.ranks.items()
        for process in local.get(token) or [RemoteProcess(folder, token, n) for n in range(count)]
    ]
    return diagnosis.of_failed(started, ended, errors, [])


def launcher_of(attempt: Attempt, process: int | None) -> str:
    """The token of the launcher that runs a process; empty if the process is unknown."""
    for token, (first, count) in attempt.ranks.items():
        if process is not None and first <= process < first + count:
            return token
    return ""
