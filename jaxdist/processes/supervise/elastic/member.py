"""The part of each launcher in an elastic job: it runs the processes that the leader assigns to it."""

import contextlib
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise import children, diagnosis, gpus, liveness
from jaxdist.processes.supervise.elastic import attempts, launchers
from jaxdist.storage import file_lock
from jaxdist.utils import terminal
from jaxdist.utils.host_cores import LOOPBACK

POLL_SECONDS = 0.05
WRITE_SECONDS = 0.25
LEAVING_MESSAGE = "saving, then stopping; repeat the signal to stop at once"
# All launchers are there, so their processes connect once they have imported JAX, unless a network is broken.
START_SECONDS = 120


class StoppedAtOnce(Exception):
    """The user wants everything on this host to end now, without saving."""


@dataclass
class Member:
    """A launcher and its processes.

    Attributes:
      folder: the run folder.
      record: what the other launchers know of it.
      start_child: starts a process with some environment variables.
      received_signals: the signals that ask this launcher to stop.
      abort_signals: the signals that stop everything immediately, without saving.
      processes: its processes of this attempt.
      first_rank: the rank of its first process.
      freeze_detector: watches its processes; None while it has none.
      is_stopping: whether they were asked to save and stop.
      port_reservation: reserves the port of this attempt.
      last_write_time: when the record was written.
    """

    folder: Path
    record: launchers.Launcher
    start_child: Callable[[dict[str, str]], children.Child]
    received_signals: list[int]
    abort_signals: tuple[int, ...]
    processes: list[children.Child] = field(default_factory=list)
    first_rank: int = 0
    freeze_detector: liveness.FreezeDetector | None = None
    is_stopping: bool = False
    port_reservation: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    last_write_time: float = 0.0

    def follow(self, attempt: attempts.Attempt | None) -> None:
        """Does what an attempt asks of this launcher, reports on its processes, and waits a moment.

        Raises:
          StoppedAtOnce: after a second signal, or one of `abort_signals`.
        """
        is_aborted = any(number in self.abort_signals for number in self.received_signals)
        if is_aborted or len(self.received_signals) > 1:
            raise StoppedAtOnce
        if self.received_signals and not self.record.leaving:
            name = signal.Signals(self.received_signals[0]).name
            terminal.print_line(f"jaxdist launch: {name}: {LEAVING_MESSAGE}", sys.stderr)

        time.sleep(POLL_SECONDS)
        if attempt is not None:
            if attempt.key != self.record.attempt:
                self._join_attempt(attempt)
            if not self.processes and self.record.token in attempt.ranks:
                self._start_processes(attempt)
            if attempt.stop and not self.is_stopping:
                self.is_stopping = True
                for child in self.processes:
                    child.send_signal(signal.SIGTERM)

        self._write_record()

    def end_processes(self) -> None:
        """Kills the processes that are left."""
        for child in self.processes:
            children.kill_child(child)
        self.processes = []
        self.freeze_detector = None
        self.is_stopping = False

    def _join_attempt(self, attempt: attempts.Attempt) -> None:
        self.end_processes()
        self.port_reservation.close()
        # A new port each time: late processes of the last attempt must not reach the new coordinator.
        port = self.port_reservation.enter_context(children.reserve_port(""))
        self.record = self.record._replace(attempt=attempt.key, port=port, frozen=())

    def _start_processes(self, attempt: attempts.Attempt) -> None:
        self.first_rank, count = attempt.ranks[self.record.token]
        errors_folder = str(attempts.errors_folder(self.folder, attempt.number))
        seconds_to_start = os.environ.get(protocol.START_TIMEOUT, str(START_SECONDS))
        for rank in range(self.first_rank, self.first_rank + count):
            variables = children.make_environment(
                rank, attempt.processes, attempt.number, 0, errors_folder
            )
            variables[protocol.COORDINATOR_ADDRESS] = attempt.address
            variables[protocol.BIND_ADDRESS] = attempt.address
            if not attempt.address.startswith(LOOPBACK):
                del variables[protocol.BIND_ADDRESS]
            variables |= gpus.assign_gpus(rank - self.first_rank, count)
            variables[protocol.START_TIMEOUT] = seconds_to_start
            self.processes.append(self.start_child(variables))

        pids = [child.pid for child in self.processes]
        self.freeze_detector = liveness.FreezeDetector(
            self.folder, pids, seconds=liveness.freeze_timeout_seconds(), first_rank=self.first_rank
        )

    def _diagnose_freeze(self) -> tuple[object, ...]:
        """Returns the fields of an `AttemptEnd` if a process is frozen, and otherwise none."""
        if self.freeze_detector is None:
            return ()
        frozen = self.freeze_detector.poll()
        if frozen is None:
            return ()
        child = self.processes[frozen.process - self.first_rank]
        return tuple(diagnosis.diagnose_freeze(child, frozen))

    def _write_record(self) -> None:
        """Writes the record when it has changed, and periodically as a heartbeat."""
        frozen = self.record.frozen or self._diagnose_freeze()
        record = self.record._replace(
            codes=tuple(child.poll() for child in self.processes),
            frozen=frozen,
            leaving=bool(self.received_signals),
        )
        now = time.monotonic()
        if record != self.record or now - self.last_write_time > WRITE_SECONDS:
            self.last_write_time = now
            self.record = record._replace(beat=record.beat + 1)
            launchers.write(self.folder, self.record)


@contextlib.contextmanager
def register_launcher(
    folder: Path,
    start_child: Callable[[dict[str, str]], children.Child],
    received_signals: list[int],
    *,
    processes: int,
    address: str,
    options: str,
    abort_signals: tuple[int, ...],
    identity: str = "",
) -> Iterator[Member]:
    """Registers this launcher with the others. Its processes have ended when the block ends.

    Args:
      folder: the run folder.
      start_child: starts a process with some environment variables.
      received_signals: a list to which received signals are added.
      processes: the number of processes that this launcher offers.
      address: the name or address of this host for others.
      options: the options in which all launchers must agree.
      abort_signals: the signals that end everything without saving.
      identity: see `identity.compute_identity`.
    """
    record = launchers.Launcher(
        token=file_lock.TOKEN,
        host=f"process {os.getpid()} on {socket.gethostname()}",
        machine=launchers.identify_machine(),
        pid=os.getpid(),
        joined=time.time(),
        address=address,
        port=0,
        options=options,
        processes=processes,
        leaving=False,
        attempt=("", 0),
        codes=(),
        frozen=(),
        beat=0,
        identity=identity,
    )
    attempts.rendezvous_dir(folder).mkdir(parents=True, exist_ok=True)
    member = Member(
        folder=folder,
        record=record,
        start_child=start_child,
        received_signals=received_signals,
        abort_signals=abort_signals,
    )
    launchers.write(folder, record)
    try:
        yield member
    finally:
        member.end_processes()
        member.port_reservation.close()
        launchers.remove(folder, record.token)
