"""Finds out how an attempt of an elastic job has ended, from what its launchers report."""

import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise import diagnosis
from jaxdist.processes.supervise.diagnosis import AttemptEnd, Process
from jaxdist.processes.supervise.elastic import attempts, launchers
from jaxdist.processes.supervise.elastic.attempts import Attempt
from jaxdist.processes.supervise.elastic.launchers import Launcher

LaunchersByToken = Mapping[str, Launcher]


class RemoteProcess(NamedTuple):
    """A process of any launcher, as that launcher has reported it.

    Attributes:
      folder: the run folder.
      token: identifies the launcher.
      local_rank: its index among the processes of the launcher.
    """

    folder: Path
    token: str
    local_rank: int

    def poll(self) -> int | None:
        """The exit code, or None while the process runs."""
        launcher = launchers.read(self.folder, self.token)
        if launcher is None:  # The launcher has left, and has killed its processes.
            return protocol.RESTART
        if self.local_rank >= len(launcher.codes):  # It has not been started yet.
            return None
        return launcher.codes[self.local_rank]


def collect_exit_codes(attempt: Attempt, live_launchers: LaunchersByToken) -> list[int | None]:
    """The exit codes of all processes of an attempt, by process.

    A process that runs, or has not been started yet, has None.
    """
    exit_codes: list[int | None] = []
    for token, (_, count) in attempt.ranks.items():
        launcher = live_launchers.get(token)
        launcher_codes = ()
        if launcher and launcher.attempt == attempt.key:
            launcher_codes = launcher.codes
        exit_codes += launcher_codes
        exit_codes += [None] * (count - len(launcher_codes))
    return exit_codes


def is_over(attempt: Attempt, live_launchers: LaunchersByToken) -> bool:
    """Whether all processes have ended, or some failed, froze or were lost with their launcher."""
    exit_codes = collect_exit_codes(attempt, live_launchers)
    return (
        any(exit_codes)
        or None not in exit_codes
        or any(
            token not in live_launchers or live_launchers[token].frozen for token in attempt.ranks
        )
    )


def diagnose_host_loss(
    attempt: Attempt, live_launchers: LaunchersByToken, all_launchers: LaunchersByToken
) -> AttemptEnd | None:
    """Diagnoses an attempt that has lost a launcher. Returns None if all launchers are alive.

    Args:
      live_launchers: the launchers that are alive.
      all_launchers: all launchers that were ever seen.
    """
    lost_tokens = [token for token in attempt.ranks if token not in live_launchers]
    if not lost_tokens:
        return None
    hosts = ", ".join(
        all_launchers[token].host if token in all_launchers else "unknown" for token in lost_tokens
    )
    count = sum(attempt.ranks[token][1] for token in lost_tokens)
    cause = f"lost {hosts}, with {count} of {attempt.processes} processes"
    return AttemptEnd(protocol.RESTART, cause, may_restart=True)


def diagnose_end(
    folder: Path,
    attempt: Attempt,
    live_launchers: LaunchersByToken,
    *,
    local_processes: Mapping[str, Sequence[Process]],
) -> AttemptEnd:
    """Diagnoses an attempt that ended while all its launchers are alive.

    Args:
      folder: the run folder.
      live_launchers: the launchers that are alive.
      local_processes: by launcher, processes that can be asked directly.
    """
    for token in attempt.ranks:
        if live_launchers[token].frozen:
            return AttemptEnd(*live_launchers[token].frozen)

    errors_folder = attempts.errors_folder(folder, attempt.number)
    exit_codes = collect_exit_codes(attempt, live_launchers)
    if not any(exit_codes):
        # The launchers pass the leader's request to stop on as SIGTERM.
        received_signals: list[int] = [signal.SIGTERM] if attempt.stop else []
        return diagnosis.diagnose_clean_exit(errors_folder, received_signals)

    processes: list[Process] = []
    for token, (_, count) in attempt.ranks.items():
        if local_processes.get(token):
            processes += local_processes[token]
        else:
            processes += [RemoteProcess(folder, token, local_rank) for local_rank in range(count)]
    return diagnosis.diagnose_failure(processes, exit_codes, errors_folder, received_signals=[])


def find_launcher(attempt: Attempt, process: int | None) -> str:
    """The token of the launcher that runs a process; empty if the process is unknown."""
    for token, (first_rank, count) in attempt.ranks.items():
        if process is not None and first_rank <= process < first_rank + count:
            return token
    return ""
