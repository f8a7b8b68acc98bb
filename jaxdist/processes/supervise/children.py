"""Starts a job's processes from a fork server. They are all killed when the supervisor ends."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection, Pipe
from typing import NamedTuple

from jaxdist.processes.lifecycle import protocol
from jaxdist.utils import linux

POLL_SECONDS = 0.05


class Server(NamedTuple):
    """A process that has imported JAX, and forks the processes of a job (`jaxdist/cli/fork_server.py`).

    Attributes:
      process: the server process.
      channel: the connection for requests and reports.
      exit_codes: the exit codes of the server and its processes by process id, None while they run. The
        server is added when it has imported JAX.
    """

    process: subprocess.Popen[bytes]
    channel: Connection
    exit_codes: dict[int, int | None]


class Child(NamedTuple):
    """A process of the job.

    Attributes:
      pid: its id.
      server: the server that has forked it.
    """

    pid: int
    server: Server

    def poll(self) -> int | None:
        """The exit code, which is -n after signal n, or None while the process runs."""
        _read_reports(self.server, 0.0)
        return self.server.exit_codes[self.pid]

    def send_signal(self, number: int) -> None:
        """Sends a signal, unless the process has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Kills the process and its process group, and waits for it to exit."""
        # macOS denies the permission if all processes of the group have ended already.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)
        while self.poll() is None:
            _read_reports(self.server, POLL_SECONDS)


def is_script(command: Sequence[str]) -> bool:
    """Whether a command is a user's script, of which a supervisor knows only the exit code.

    >>> is_script(["python", "my.py"]), is_script(["train", "config.py"])
    (True, False)
    """
    return command[0] != "train"


@contextlib.contextmanager
def manage_fork_server(command: Sequence[str], devices: int) -> Iterator[Callable[[], Server]]:
    """Yields a function that returns the fork server, and starts a new one if that has ended.

    Args:
      command: what the forked processes run: `jaxdist COMMAND`, or a script.
      devices: simulated CPU devices of each process.
    """
    all_servers: list[Server] = []

    def ensure_server() -> Server:
        if not all_servers or all_servers[-1].process.poll() is not None:
            all_servers.append(_start_server(command, devices))
        return all_servers[-1]

    try:
        yield ensure_server
    finally:
        for server in all_servers:
            server.channel.close()
            server.process.kill()
            server.process.wait()


def _start_server(command: Sequence[str], devices: int) -> Server:
    variables = {protocol.CPU_DEVICES: str(devices), protocol.FORK_SERVER: str(os.getpid())}
    channel, stdin = Pipe()
    with stdin:
        process = subprocess.Popen(
            [sys.executable, "-m", "jaxdist", *command],
            env={"JAX_PLATFORMS": "cpu", **os.environ, **variables},
            stdin=stdin.fileno(),
            # In a new session the processes do not get Ctrl-C; the supervisor gets it and forwards it once.
            start_new_session=True,
        )
    return Server(process, channel, {})


def poll_ready(server: Server) -> bool:
    """Waits a moment, and returns whether the server has imported JAX or has ended."""
    _read_reports(server, POLL_SECONDS)
    return server.process.pid in server.exit_codes


def start_child(server: Server, environment: dict[str, str]) -> Child:
    """Starts a process, with these environment variables besides those of the supervisor."""
    previous_pids = set(server.exit_codes)
    with contextlib.suppress(OSError):  # The server may have died.
        server.channel.send_bytes(json.dumps(environment).encode())

    while True:
        new_pids = server.exit_codes.keys() - previous_pids
        if new_pids:
            return Child(new_pids.pop(), server)
        if server.exit_codes[server.process.pid] is not None:
            # The server has died, so the child reports the server's exit code.
            return Child(server.process.pid, server)
        _read_reports(server, POLL_SECONDS)


def _read_reports(server: Server, seconds: float) -> None:
    """Reads all pending reports of the server, waiting up to `seconds` for the first one."""
    while server.channel.poll(seconds):
        try:
            report = server.channel.recv_bytes()
        except EOFError, OSError:
            # The server has exited, and its children die with it.
            running_pids = [pid for pid, code in server.exit_codes.items() if code is None]
            server.exit_codes.update(dict.fromkeys(running_pids, -signal.SIGKILL))
            server.exit_codes[server.process.pid] = server.process.wait()
            return
        pid, code = json.loads(report)
        server.exit_codes[pid] = code
        seconds = 0.0


def die_with(parent: int) -> None:
    """Has this process killed when its parent ends, even by SIGKILL."""
    linux.die_with_parent(parent)
    if os.getppid() != parent:
        os._exit(protocol.FAILED)


def make_environment(
    process: int, processes: int, restarts: int, port: int, errors_folder: str
) -> dict[str, str]:
    """The environment variables by which the processes of a job differ from each other."""
    return {
        protocol.COORDINATOR_ADDRESS: f"127.0.0.1:{port}",
        protocol.PROCESS_COUNT: str(processes),
        protocol.PROCESS_ID: str(process),
        protocol.RESTARTS: str(restarts),
        protocol.ERRORS_FOLDER: errors_folder,
    }


@contextlib.contextmanager
def reserve_port(address: str = "127.0.0.1") -> Iterator[int]:
    """Reserves a port for the coordinator.

    The port is bound here without listening. The kernel then gives it to no program that asks for any free
    port, but the coordinator can still bind it, because gRPC uses SO_REUSEPORT. Other systems give that
    option another meaning, so there the port is only chosen.

    Args:
      address: the local address. An empty one means all addresses of this host.
    """
    with socket.socket() as reservation:
        for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT):
            reservation.setsockopt(socket.SOL_SOCKET, option, 1)
        reservation.bind((address, 0))
        number = reservation.getsockname()[1]
        if not linux.IS_LINUX:
            reservation.close()
        yield number
