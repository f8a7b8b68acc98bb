"""The fork server of `jaxdist launch`: imports JAX once, and forks a process for each request.

So the processes of a host import JAX only once, and restarted processes do not import it again, which takes
seconds. JAX can be forked after its import, but not after it has initialized its devices. For a user's script
nothing is imported, and the forked process executes it. On macOS that holds for every command, because its
system libraries may crash in a forked process.

The fork server of `multiprocessing` is not used, because its processes skip the `atexit` functions that a
config, a logger or JAX has registered (measured with Python 3.11).
"""

import contextlib
import gc
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection
from typing import NoReturn

from jaxdist.processes.lifecycle import protocol
from jaxdist.processes.supervise import children
from jaxdist.utils import linux


def serve() -> None:
    """Runs the fork server. Returns only in the forked children, which then run their command.

    In a process that is not a fork server, it returns at once.
    """
    supervisor = os.environ.pop(protocol.FORK_SERVER, "")
    if not supervisor:
        return
    children.die_with(int(supervisor))
    # SLURM signals every process of a job. The server must outlive its children, which save first.
    handlers = {x: signal.signal(x, signal.SIG_IGN) for x in (*protocol.STOPS, *protocol.WARNINGS)}
    command = sys.argv[1:]
    if not linux.IS_LINUX and not children.is_script(command):
        command = [sys.executable, "-m", "jaxdist", *command]
    if not children.is_script(command):
        # If an import fails, it fails again in the forked processes, which report it as usual.
        with contextlib.suppress(Exception):
            _import_jax()
    server = os.getpid()
    with Connection(os.dup(sys.stdin.fileno())) as channel:
        environment = _fork_on_request(channel)
    children.die_with(server)
    for number, handler in handlers.items():
        signal.signal(number, handler)
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), sys.stdin.fileno())
    os.environ.update(environment)
    if folder := os.environ.get(protocol.LOG_FOLDER):
        _log_to(os.path.join(folder, f"process_{environment[protocol.PROCESS_ID]}.log"))
    if children.is_script(command):
        _become(command)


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


def _become(command: Sequence[str]) -> NoReturn:
    # Python ignores this signal, and an executed program would inherit that.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    try:
        os.execvp(command[0], list(command))
    except OSError as error:
        print(f"jaxdist: {command[0]}: {error.strerror}; write -- python my.py", file=sys.stderr)
        sys.exit(protocol.REFUSAL)


def _import_jax() -> None:
    """Imports the slow modules that most runs need before their first step."""
    import flax.linen
    import numpy as np
    import scipy.sparse.csgraph

    from jaxdist.cli import main
    from jaxdist.run.entry import train

    del flax, main, scipy, train
    # Otherwise the garbage collector of each child would touch these objects, and trigger copy-on-write.
    gc.freeze()
    # Otherwise NumPy's global generator would draw the same numbers in all processes.
    os.register_at_fork(after_in_child=np.random.seed)


def _fork_on_request(channel: Connection) -> dict[str, str]:
    """Forks for each request, and returns the requested environment variables in the new process."""
    _report(channel, os.getpid(), None)
    while True:
        if channel.poll(children.POLL_SECONDS):
            try:
                request = channel.recv_bytes()
            except EOFError, ConnectionError:
                sys.exit(0)  # the supervisor has closed the channel
            if not (pid := os.fork()):
                os.setpgid(0, 0)  # a group of its own, which the supervisor can kill
                return json.loads(request)
            # The group must exist before the report. A process that has executed a script has made it itself.
            with contextlib.suppress(PermissionError, ProcessLookupError):
                os.setpgid(pid, pid)
            _report(channel, pid, None)
        for pid, code in _ended():
            _report(channel, pid, code)


def _report(channel: Connection, pid: int, code: int | None) -> None:
    """Sends the exit code of a process, or None while it runs."""
    with contextlib.suppress(ConnectionError):
        channel.send_bytes(json.dumps([pid, code]).encode())


def _ended() -> Iterator[tuple[int, int]]:
    """The id and the exit code of each process that has ended. A code of -n means signal n."""
    with contextlib.suppress(ChildProcessError):  # there is no process
        while (end := os.waitpid(-1, os.WNOHANG))[0]:
            yield end[0], os.waitstatus_to_exitcode(end[1])
