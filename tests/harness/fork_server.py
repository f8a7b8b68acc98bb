"""A server that has imported JAX and forks Python processes on request; `forking.py` is its client.

cd tests && python -m harness.fork_server DESCRIPTOR_OF_A_SOCKET
"""

import contextlib
import fcntl
import gc
import importlib
import io
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import time
import types

from harness import blank_plots, executed_lines, forking, mlir_contexts

JAX_OPTIONS = {
    "JAX_NUM_CPU_DEVICES": int,
    "JAX_DISABLE_MOST_OPTIMIZATIONS": lambda text: text == "1",
    "JAX_ENABLE_PREEMPTION_SERVICE": lambda text: text.lower() in ("1", "true"),
    "JAX_COMPILATION_CACHE_DIR": str,
    "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": float,
}


def preload():
    """Imports what most runs need; that is a third of the time of a small one."""
    gc.set_threshold(*forking.GC_THRESHOLDS)
    import flax.linen
    import optax
    import orbax.checkpoint
    import scipy.sparse.csgraph
    import tyro
    from matplotlib.figure import Figure

    from jaxdist.cli import main
    from jaxdist.run.entry import train
    from jaxdist.run.reports import plots

    del flax, main, optax, orbax, plots, scipy, train, tyro
    with contextlib.suppress(ImportError):  # JAX imports it when it exports a program
        importlib.import_module("jaxlib.mlir.dialects.mhlo")
    figure = Figure()
    figure.subplots().semilogy([1, 10])
    figure.savefig(io.BytesIO(), format="png")  # loads the fonts and the parser of formulas
    gc.freeze()


def serve(channel):
    """Returns a request and its file descriptors in each new process; the server itself exits here."""
    while True:
        message, descriptors, *_ = socket.recv_fds(channel, forking.MESSAGE_BYTES, 16)
        if not message:
            os._exit(0)
        if not (middle := os.fork()):
            # This process ends at once, so that the client, a subreaper, becomes the parent of its child.
            if os.fork():
                os._exit(0)
            return json.loads(message), descriptors
        os.waitpid(middle, 0)
        for descriptor in descriptors:
            os.close(descriptor)


def become(request, descriptors, channel):
    """Gives this process what it would have inherited from the client, and reports its id."""
    while os.getppid() != request["parent"]:
        os.kill(request["parent"], 0)  # fails if the client has ended
        time.sleep(0.001)
    if request["group"] is None:
        os.setsid()
    else:
        os.setpgid(0, request["group"])
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        usual = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in request["ignored"] else usual)
    signal.pthread_sigmask(signal.SIG_SETMASK, request["blocked"])
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    channel.send(str(os.getpid()).encode())
    channel.close()
    free = max(request["numbers"]) + 100
    copies = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, free) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for number, copy in zip(request["numbers"], copies, strict=True):
        os.dup2(copy, number)
        os.close(copy)
    if request["blank_plots"]:
        forking.blank_plots = True  # for the processes of a supervisor
        blank_plots.patch().start()
    if request["executed_lines"]:
        executed_lines.record_in(request["executed_lines"])
    mlir_contexts.renew()
    reopen_streams()
    sys.dont_write_bytecode = bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
    sys.modules["numpy"].random.seed()
    for name, read in JAX_OPTIONS.items():  # JAX has read them when it was imported
        if value := os.environ.get(name):
            sys.modules["jax"].config.update(name.lower(), read(value))


def reopen_streams():
    """Makes `sys.stdin`, `sys.stdout` and `sys.stderr` as Python does when it starts."""
    unbuffered = bool(os.environ.get("PYTHONUNBUFFERED"))
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        raw = io.FileIO(number, "w" if number else "r", closefd=False)
        buffered = io.BufferedReader if number == 0 else io.BufferedWriter
        stream = io.TextIOWrapper(
            raw if number and unbuffered else buffered(raw),
            errors=getattr(sys, name).errors,
            line_buffering=name == "stderr" or raw.isatty(),
            write_through=unbuffered,
        )
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def run(words):
    """Runs what follows `python` on a command line."""
    path = [*filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    first = {"-c": "", "-m": os.getcwd()}.get(words[0], os.path.dirname(os.path.abspath(words[0])))
    sys.path[:] = [first, *dict.fromkeys([*path, *sys.path[1:]])]
    if words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        exec(compile(words[1], "<string>", "exec"), vars(main))
    elif words[0] == "-m":
        sys.argv = words[1:]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = words
        runpy.run_path(words[0], run_name="__main__")


def main(channel):
    """Serves requests, and runs the program of one in each forked process."""
    while True:
        request, descriptors = serve(channel)
        become(request, descriptors, channel)
        if "launch" not in request["words"]:
            return run(request["words"])
        # A supervisor starts Python too. It gets a server of its own, because it must be the ancestor.
        client, channel = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        if os.fork():
            channel.close()
            forking.CHANNELS[:] = [client]
            subprocess.Popen = forking.Popen
            return run(request["words"])
        client.close()
        os.setsid()
        with open(os.devnull, "r+") as nothing:
            for number in range(3):
                os.dup2(nothing.fileno(), number)


if __name__ == "__main__":
    if os.environ.get("TESTS_RECORD_LINES"):
        executed_lines.watch_imports()
    preload()
    main(socket.socket(fileno=int(sys.argv[1])))
