"""Starts a job's processes. They are all killed when the supervisor ends."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence

from jaxdist.processes.lifecycle import protocol
from jaxdist.utils import linux

type Child = subprocess.Popen[bytes]


def is_script(command: Sequence[str]) -> bool:
    """Whether a command is a user's script, of which a supervisor knows only the exit code.

    >>> is_script(["python", "my.py"]), is_script(["train", "config.py"])
    (True, False)
    """
    return command[0] != "train"


def start_child(command: Sequence[str], devices: int, variables: dict[str, str]) -> Child:
    """Starts a process of the job, which begins with `enter_job`.

    Args:
      command: what it runs: `jaxdist COMMAND`, or a script.
      devices: its simulated CPU devices.
      variables: its environment variables besides those of the supervisor.
    """
    of_job = {protocol.CPU_DEVICES: str(devices), protocol.SUPERVISOR_ID: str(os.getpid())}
    return subprocess.Popen(
        [sys.executable, "-m", "jaxdist", *command],
        env={"JAX_PLATFORMS": "cpu", **os.environ, **of_job, **variables},
        stdin=subprocess.DEVNULL,
        # In a new session the process does not get Ctrl-C; the supervisor gets it and forwards it once.
        start_new_session=True,
    )


def kill_child(child: Child) -> None:
    """Kills a process and its process group, and waits for it to exit."""
    # macOS denies the permission if all processes of the group have ended already.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(child.pid, signal.SIGKILL)
    child.wait()


def enter_job(command: Sequence[str]) -> None:
    """Ties this process to its supervisor, if it has one. A script then replaces the process."""
    supervisor = os.environ.pop(protocol.SUPERVISOR_ID, "")
    if not supervisor:
        return
    linux.die_with_parent(int(supervisor))
    if os.getppid() != int(supervisor):  # It has ended before that request.
        os._exit(protocol.FAILED)

    folder = os.environ.get(protocol.LOG_FOLDER)
    if folder:
        _log_to(os.path.join(folder, f"process_{os.environ[protocol.PROCESS_ID]}.log"))
    if not is_script(command):
        return

    # Python ignores this signal, and an executed program would inherit that.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    try:
        os.execvp(command[0], list(command))
    except OSError as error:
        print(f"jaxdist: {command[0]}: {error.strerror}; write -- python my.py", file=sys.stderr)
        sys.exit(protocol.REFUSAL)


def _log_to(file: str) -> None:
    """Appends all output to a file, including that of libraries. If that fails, it stays on the terminal."""
    with contextlib.suppress(OSError), open(file, "a") as log:
        print(
            f"--- restart {os.environ[protocol.RESTARTS]} on {socket.gethostname()}, {time.ctime()}",
            file=log,
            flush=True,
        )
        for stream in (1, 2):
            os.dup2(log.fileno(), stream)


def make_environment(
    process: int, processes: int, restarts: int, port: int, errors_folder: str
) -> dict[str, str]:
    """The environment variables by which the processes of a job differ from each other."""
    return {
        protocol.COORDINATOR_ADDRESS: f"127.0.0.1:{port}",
        protocol.BIND_ADDRESS: f"127.0.0.1:{port}",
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
