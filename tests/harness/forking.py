"""Starts the Python processes of tests by forking a server that has imported JAX already.

This applies to tests that are marked `processes`, and `medium` or `slow`.
Imports take more than half of the time of a small run. A forked process is still a child of the test, with
its own environment, streams, process group and signals. Whatever a fork cannot reproduce starts as usual, and
so does everything in a test that is marked `fresh_interpreter`, or with `pytest --no-fork`.
"""

import ctypes
import importlib.util
import inspect
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

from harness import executed_lines

ROOT = Path(__file__).resolve().parents[2]
USUAL = subprocess.Popen
# Two servers take turns, so that the processes of a job hash strings differently, as on two hosts.
CHANNELS, SERVERS = [], []
LOCK = threading.Lock()
MESSAGE_BYTES, PR_SET_CHILD_SUBREAPER = 2**17, 36
blank_plots = False  # whether forked processes skip what `blank_plots.py` says
GC_THRESHOLDS = 100_000, 10, 50
INHERITED_BY_SERVERS = "PATH", "HOME", "LD_LIBRARY_PATH", "TESTS_RECORD_LINES"
# Python or a library reads these variables when it starts; the second pattern lists harmless exceptions.
READ_AT_START = re.compile(r"PYTHON|JAX_|FLAX_|LD_|LC_|OMP_|OPENBLAS_")
READ_LATER = re.compile(
    r"PYTHON(PATH|UNBUFFERED|DONTWRITEBYTECODE)$|LC_CTYPE$|OPENBLAS_NUM_THREADS$|"
    r"JAX_(PLATFORMS|COORDINATOR_(BIND_)?ADDRESS|NUM_PROCESSES|PROCESS_ID|NUM_CPU_DEVICES)$|"
    r"JAX_ENABLE_PREEMPTION_SERVICE$|"
    r"LD_LIBRARY_PATH$|"  # Importing OpenCV sets it.
    r"JAX_(DISABLE_MOST_OPTIMIZATIONS|COMPILATION_CACHE_DIR|PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS)$"
)


def may_hide_a_module(folder):
    """Whether a folder of `PYTHONPATH` may replace something that the server has imported."""
    if folder in ("", str(ROOT), str(ROOT / "tests")):
        return False
    files = [*Path(folder).glob("*.py"), *(x.parent for x in Path(folder).glob("*/__init__.py"))]
    return any(x.stem == "sitecustomize" or importlib.util.find_spec(x.stem) for x in files)


def can_fork(args, env, options):
    """Whether a forked process would behave like the one that `Popen` is asked for."""
    if not isinstance(args, list | tuple) or len(args) < 2 or str(args[0]) != sys.executable:
        return False
    return (
        (args[1] in ("-c", "-m") or str(args[1]).endswith(".py"))
        and not any(options[name] for name in ("executable", "preexec_fn", "shell"))
        and env.get("JAX_PLATFORMS") == "cpu"
        and not any(map(may_hide_a_module, env.get("PYTHONPATH", "").split(os.pathsep)))
        and env.get("JAX_NUM_CPU_DEVICES", "1").isdecimal()
        and not any(READ_AT_START.match(name) and not READ_LATER.match(name) for name in env)
        # The server of a supervisor is in another session, whose process groups it cannot join.
        and (options["start_new_session"] or not CHANNELS or bool(SERVERS))
    )


class Popen(USUAL):
    """`subprocess.Popen`, which forks Python processes where it can."""

    def _execute_child(self, *arguments):
        given = inspect.signature(super()._execute_child).bind(*arguments).arguments
        env = dict(os.environ if given["env"] is None else given["env"])
        if not can_fork(given["args"], env, given):
            return super()._execute_child(*arguments)
        group = os.getpgrp() if given["process_group"] == -1 else given["process_group"]
        request = {
            "words": [*map(str, given["args"][1:])],
            "env": {name: str(value) for name, value in env.items()},
            "cwd": os.path.abspath(given["cwd"] or "."),
            "group": None if given["start_new_session"] else group,
            "parent": os.getpid(),
            "numbers": [0, 1, 2, *given["pass_fds"]],
            "blank_plots": blank_plots,
            "executed_lines": executed_lines.file,
            "ignored": [x for x in signal.valid_signals() if signal.getsignal(x) is signal.SIG_IGN],
            "blocked": [*signal.pthread_sigmask(signal.SIG_BLOCK, [])],
        }
        streams = [given[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        streams = [number if x == -1 else x for number, x in enumerate(streams)]
        self.pid = fork(request, [*streams, *given["pass_fds"]])
        self._child_created = True
        pipes = "p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"
        return self._close_pipe_fds(*(given[name] for name in pipes))


def fork(request, descriptors):
    """Asks a server for a process, which becomes a child of this one, and returns its id."""
    libc = ctypes.CDLL(None)
    with LOCK:
        if not CHANNELS:
            CHANNELS.extend([start_server(), start_server()])
        CHANNELS.reverse()
        libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(CHANNELS[0], [json.dumps(request).encode()], descriptors)
            return int(CHANNELS[0].recv(64))
        finally:
            libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def start_server():
    """Starts a server, and returns the socket to it. The server ends when that is closed."""
    client, channel = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    kept = {name: os.environ[name] for name in INHERITED_BY_SERVERS if name in os.environ}
    ours = {"PYTHONPATH": str(ROOT), "JAX_PLATFORMS": "cpu", "OPENBLAS_NUM_THREADS": "1"}
    with channel:
        server = USUAL(
            [
                sys.executable,
                "-m",
                "harness.fork_server",
                str(channel.fileno()),
            ],
            cwd=ROOT / "tests",
            env=kept | ours,
            pass_fds=[channel.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            process_group=0,
        )
    SERVERS.append(server)
    return client


def stop_servers():
    """Ends the servers of this process."""
    while CHANNELS:
        CHANNELS.pop().close()
    while SERVERS:
        SERVERS.pop().wait()
