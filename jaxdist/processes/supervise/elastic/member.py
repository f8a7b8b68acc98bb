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

from jaxdist.processes.lifecycle import protocol, watchdog
from jaxdist.processes.supervise import children, diagnosis, gpus, liveness
from jaxdist.processes.supervise.elastic import attempts, launchers
from jaxdist.storage import file_lock
from jaxdist.utils import terminal

WRITE_SECONDS = 0.25
LEAVING = "saving, then stopping; repeat the signal to stop at once"
# All launchers have imported JAX, so their processes connect soon, unless a network is broken.
START_SECONDS = 60


class StoppedAtOnce(Exception):
    """The user wants everything on this host to end now, without saving."""


@dataclass
class Member:
    """A launcher and its processes.

    Attributes:
      folder: the run folder.
      record: what the other launchers know of it.
      offered: the number of processes that it can run.
      servers: returns the fork server, and starts a new one if that has ended.
      server: the fork server.
      came: the signals that ask this launcher to stop.
      at_once: the signals that stop everything immediately, without saving.
      processes: its processes of this attempt.
      first: the rank of its first process.
      silent: returns one of its processes that is frozen, or None.
      stopping: whether they were asked to save and stop.
      port: reserves the port of this attempt.
      written: when the record was written.
    """

    folder: Path
    record: launchers.Launcher
    offered: int
    servers: Callable[[], children.Server]
    server: children.Server
    came: list[int]
    at_once: tuple[int, ...]
    processes: list[children.Child] = field(default_factory=list)
    first: int = 0
    silent: Callable[[], liveness.Frozen | None] = lambda: None
    stopping: bool = False
    port: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    written: float = 0.0

    def follow(self, attempt: attempts.Attempt | None) -> None:
        """Does what an attempt asks of this launcher, reports on its processes, and waits a moment.

        Raises:
          StoppedAtOnce: after a second signal, or one of `at_once`.
        """
        if len(self.came) > 1 or {*self.came} & {*self.at_once}:
            raise StoppedAtOnce
        if self.came and not self.record.leaving:
            name = signal.Signals(self.came[0]).name
            terminal.print_line(f"jaxdist launch: {name}: {LEAVING}", sys.stderr)
        imported = children.ready(self.server)  # returns early if a process ends
        if ended := self.server.process.poll() is not None:
            time.sleep(children.LOOK_SECONDS)
            if not self.processes:
                self.server = self.servers()
        if attempt is not None:
            if attempt.key != self.record.attempt:
                self._begin(attempt)
            if imported and not self.processes and self.record.token in attempt.ranks:
                self._start(attempt)
            if attempt.stop and not self.stopping:
                self.stopping = True
                for child in self.processes:
                    child.send_signal(signal.SIGTERM)
        self._write(self.offered if imported and not ended else 0)

    def end_processes(self) -> None:
        """Kills the processes that are left."""
        for child in self.processes:
            child.kill()
        self.processes, self.silent, self.stopping = [], lambda: None, False

    def _begin(self, attempt: attempts.Attempt) -> None:
        self.end_processes()
        self.server = self.servers()
        self.port.close()
        # A new port each time: late processes of the last attempt must not reach the new coordinator.
        port = self.port.enter_context(children.port(""))
        self.record = self.record._replace(attempt=attempt.key, port=port, frozen=())

    def _start(self, attempt: attempts.Attempt) -> None:
        self.first, count = attempt.ranks[self.record.token]
        errors = str(attempts.errors_folder(self.folder, attempt.number))
        seconds_to_start = os.environ.get(protocol.START_TIMEOUT, str(START_SECONDS))
        for process in range(self.first, self.first + count):
            given = children.environment(process, attempt.processes, attempt.number, 0, errors)
            given[protocol.COORDINATOR_ADDRESS] = attempt.address
            given |= gpus.share(process - self.first, count)
            given[protocol.START_TIMEOUT] = seconds_to_start
            self.processes.append(children.start(self.server, given))
        seconds = min(watchdog.FROZEN_SECONDS, watchdog.stall_timeout_seconds())
        pids = [child.pid for child in self.processes]
        self.silent = liveness.watcher(self.folder, pids, seconds=seconds, first=self.first)

    def _write(self, offered: int) -> None:
        """Writes the record when it has changed, and periodically as a heartbeat."""
        frozen = self.record.frozen
        if not frozen and (silent := self.silent()):
            frozen = tuple(diagnosis.of_frozen(self.processes[silent.process - self.first], silent))
        record = self.record._replace(
            codes=tuple(child.poll() for child in self.processes),
            frozen=frozen,
            leaving=bool(self.came),
            processes=offered,
        )
        now = time.monotonic()
        if record != self.record or now - self.written > WRITE_SECONDS:
            self.written, self.record = now, record._replace(beat=record.beat + 1)
            launchers.write(self.folder, self.record)


@contextlib.contextmanager
def registered(
    folder: Path,
    servers: Callable[[], children.Server],
    came: list[int],
    *,
    processes: int,
    address: str,
    options: str,
    at_once: tuple[int, ...],
    identity: str = "",
) -> Iterator[Member]:
    """Registers this launcher with the others. Its processes have ended when the block ends.

    Args:
      folder: the run folder.
      servers: see `children.servers`.
      came: a list to which received signals are added.
      processes: the number of processes that this launcher offers.
      address: the name or address of this host for others.
      options: the options in which all launchers must agree.
      at_once: the signals that end everything without saving.
      identity: see `identity.of`.
    """
    record = launchers.Launcher(
        token=file_lock.TOKEN,
        host=f"process {os.getpid()} on {socket.gethostname()}",
        machine=launchers.machine(),
        pid=os.getpid(),
        joined=time.time(),
        address=address,
        port=0,
        options=options,
        processes=0,
        leaving=False,
        attempt=("", 0),
        codes=(),
        frozen=(),
        beat=0,
        identity=identity,
    )
    attempts.rendezvous_dir(folder).mkdir(parents=True, exist_ok=True)
    member = Member(folder, record, processes, servers, servers(), came, at_once)
    launchers.write(folder, record)
    try:
        yield member
    finally:
        member.end_processes()
        member.port.close()
        launchers.remove(folder, record.token)
