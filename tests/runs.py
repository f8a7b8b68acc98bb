"""Runs of the shell for the tests: a small config, in this process or in one that can be killed."""

import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import jax
import psutil

from jaxdist.cli import status as status_command
from jaxdist.processes.supervise import status
from jaxdist.storage.metric_records import MEASURED

ROOT = Path(__file__).resolve().parents[1]
CONFIGS = ROOT / "configs"
STARTED: list[subprocess.Popen[str]] = []

# A task of its own, so that a test can spoil a batch; momentum, so that there is memory. Without TensorBoard,
# whose import takes a tenth of the time of such a run.
SMALL = '''"""Four workers fit a plane."""

import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def experiment(
    *, workers: int = 4, topology: int = 4, steps: int = 40, spoiled: int = 0, seed: int = 0,
    rate: float = 0.05, slow: float = 0.0,
) -> jd.Experiment:
    """Fits a plane."""
    draw = np.random.default_rng(seed)
    x = draw.normal(size=(64, 3)).astype(np.float32)
    examples = {"x": x, "y": (x @ np.array([1.0, -2.0, 0.5])).astype(np.float32)}
    inner = jd.data.Stream(
        examples, jd.data.split.iid(64, workers, seed=seed), batch_size=4, seed=seed
    )

    class Spoiled:
        workers = inner.workers

        def batch(self, step):
            import time

            time.sleep(slow)
            batch = inner.batch(step)
            if step == spoiled - 1:
                batch["x"][2, 0, 0] = np.inf
            return batch

    def loss_fn(params, batch, key):
        return jnp.mean((batch["x"] @ params["w"] + params["b"] - batch["y"]) ** 2), {}

    def accuracy(params, test):
        return {"accuracy": jnp.abs(test["x"] @ params["w"] + params["b"] - test["y"]) < 0.1}

    return jd.Experiment(
        algorithm=jd.gossip(optax.sgd(rate, momentum=0.9), jd.topology.ring(topology)),
        task=jd.tasks.Task(
            loss_fn=loss_fn,
            init=lambda key: {"w": jnp.zeros(3), "b": jnp.zeros(())},
            stream=Spoiled(),
            evaluations={"test": jd.tasks.evaluation.mean(accuracy, examples, better="higher")},
        ),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=10,
        save_every=7,
        writers=(),
    )
'''
# The same config with a choice of method: gossip or all_reduce.
TWO_METHODS = SMALL.replace("topology: int = 4, ", "method: str = 'gossip', ").replace(
    "jd.gossip(optax.sgd(rate, momentum=0.9), jd.topology.ring(topology))",
    """{
            "gossip": lambda: jd.gossip(optax.sgd(rate, momentum=0.9), jd.topology.ring(workers)),
            "all_reduce": lambda: jd.all_reduce(optax.sgd(rate)),
        }[method]()""",
)
# The same config with 12 workers, which fit 4, 3, 2 and 1 processes and compute the same bits there.
REPRODUCIBLE = (
    SMALL.replace("workers: int = 4, topology: int = 4", "workers: int = 12")
    .replace("ring(topology)", "ring(workers)")
    .replace("seed=seed,\n        eval", "execution=jd.Execution(reproducible=True),\n        eval")
)


def small(folder: Path, *, writers: bool = False) -> str:
    """Writes the small config, perhaps with the usual writers; returns its path."""
    file = folder / "small.py"
    file.write_text(SMALL.replace("        writers=(),\n", "") if writers else SMALL)
    return str(file)


def environment(**more: str) -> dict[str, str]:
    """The environment of a process that a test starts: a user's, without the settings of pytest.

    Like the test itself, the process compiles without LLVM's optimizations unless the test is `optimized`.
    """
    kept = {x: os.environ[x] for x in ("PATH", "HOME", "XDG_STATE_HOME") if x in os.environ}
    ours = {"PYTHONPATH": str(ROOT), "JAX_PLATFORMS": "cpu", "NO_GCE_CHECK": "true"}
    if jax.config.values["jax_disable_most_optimizations"]:
        ours |= {
            "JAX_DISABLE_MOST_OPTIMIZATIONS": "1",
            "XLA_FLAGS": os.environ.get("XLA_FLAGS", ""),
        }
    return {**kept, **ours, **more}


def start(*arguments: str, terminal: int | None = None, **more: str) -> subprocess.Popen[str]:
    """`jaxdist ARGUMENTS` as a process of its own, on one device, with nothing inherited from pytest.

    `more` is added to its environment. It leads a process group of its own, as in a terminal, or is on
    this one: what is typed there reaches its group.
    """
    code = "import sys; from jaxdist.cli.main import main; sys.exit(main())"
    if terminal is not None:
        seat = f"os.setsid(); fcntl.ioctl({terminal}, termios.TIOCSCTTY, 0)"
        code = f"import fcntl, os, termios; {seat}; {code}"
    process = subprocess.Popen(
        [sys.executable, "-c", code, *arguments],
        cwd=ROOT,
        env=environment(**more),
        process_group=None if terminal is not None else 0,
        pass_fds=() if terminal is None else (terminal,),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    STARTED.append(process)
    return process


def free_port() -> int:
    """A port of the loopback address on which nobody listens now."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def join(process, port, config, folder, *arguments, processes=2, **more):
    """One of several processes that nobody supervises."""
    joined = {
        "JAX_COORDINATOR_ADDRESS": f"127.0.0.1:{port}",
        "JAX_NUM_PROCESSES": str(processes),
        "JAX_PROCESS_ID": str(process),
        "JAX_NUM_CPU_DEVICES": "1",
        "JAXDIST_START_SECONDS": "40",
    }
    return start("train", config, "--workdir", str(folder), *arguments, **{**joined, **more})


def together(program: str, *, codes=(0, 0), seconds=100, **more: str) -> list[tuple[str, str]]:
    """Output and errors of two processes that run a Python program, which calls `coordinator.join()`."""
    joined = {
        "JAX_COORDINATOR_ADDRESS": f"127.0.0.1:{free_port()}",
        "JAX_NUM_PROCESSES": "2",
        **more,
    }
    job = [
        subprocess.Popen(
            [sys.executable, "-c", program],
            env=environment(**joined, JAX_PROCESS_ID=str(process)),
            process_group=0,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for process in range(2)
    ]
    try:
        ends = [ended(process, seconds=seconds) for process in job]
    finally:
        for process in job:
            if process.poll() is None:
                os.killpg(process.pid, 9)
    assert [code for code, *_ in ends] == [*codes], ends
    return [(out, err) for _, out, err in ends]


def lines(folder: Path) -> list[dict]:
    """The whole lines of a run's metrics."""
    file = folder / "metrics.jsonl"
    text = file.read_text() if file.exists() else ""
    return [json.loads(line) for line in text.split("\n")[:-1]]


def recorded(folder: Path) -> list[tuple]:
    """What a run recorded, without how fast the machine was."""
    kept = [{k: v for k, v in line.items() if k not in MEASURED} for line in lines(folder)]
    return [tuple(line.items()) for line in kept]


def launch(
    config: str,
    folder: Path,
    *arguments: str,
    processes: int = 2,
    restarts: int | None = None,
    plan: str = "",
    terminal: int | None = None,
    **more: str,
) -> subprocess.Popen[str]:
    """`jaxdist launch` of a config, with a fault plan, perhaps on a terminal of its own.

    Without a plan it does not restart unless it is told to, because a restart would hide a crash.
    """
    if restarts is None:
        restarts = 3 if plan else 0
    faults = {"JAXDIST_TEST_FAULTS": "1", "JAXDIST_FAULT_PLAN": plan}
    given = ("--", "train", config, "--workdir", str(folder), *arguments)
    numbers = ("--processes", str(processes), "--max-restarts", str(restarts))
    return start("launch", *numbers, *given, terminal=terminal, **faults, **more)


def ended(process: subprocess.Popen[str], *, seconds: float = 200) -> tuple[int, str, str]:
    """Exit code, output and errors; if it does not end by itself, its whole group is killed."""
    try:
        out, err = process.communicate(timeout=seconds)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, 9)
    return process.returncode, out, err


def statuses(folder: Path) -> list[dict]:
    """What the processes of a run say of themselves."""
    records = []
    for file in sorted((folder / "status").glob("*.json")):
        try:
            records.append(json.loads(file.read_text()))
        except OSError, ValueError:  # it is being replaced
            continue
    return records


def stepping(folder: Path, processes: int, *, after: int = -1) -> int:
    """Waits until so many processes take steps in an attempt later than `after`; returns its number."""

    def attempts() -> set[int]:
        later = [s for s in statuses(folder) if s["restarts"] > after]
        steps = [s for s in later if s["processes"] == processes and "step" in s["seconds"]]
        return {s["restarts"] for s in steps} if len(steps) == processes else set()

    (number,) = until(attempts, seconds=300)
    return number


def status_rows(folder: Path) -> dict[str, str]:
    """What `jaxdist status` shows of a run."""
    return dict(status_command.rows(status.read_status(folder, now=time.time())))


def events(folder: Path) -> list[dict]:
    """What the supervisor of a run did."""
    text = (folder / "status" / "supervisor.jsonl").read_text()
    return [json.loads(line) for line in text.splitlines()]


def state(pid: int) -> str:
    """The status of a process, as psutil names it; empty if there is no such process."""
    try:
        return psutil.Process(pid).status()
    except psutil.NoSuchProcess:
        return ""


def alive(pid: int) -> bool:
    """Whether a process runs; a zombie does not."""
    return state(pid) not in ("", psutil.STATUS_ZOMBIE)


def crowd() -> float:
    """The factor by which the load of this host stretches time limits: 1 if it is idle, at most 3."""
    return min(max(os.getloadavg()[0] / (os.cpu_count() or 1), 1.0), 3.0)


def until(condition, *, seconds: float = 90, job: subprocess.Popen[str] | None = None):
    """What `condition()` returns once it is true.

    If it does not become true, or `job` ends before, the job is killed, and the error has what it wrote.
    """
    end = time.monotonic() + seconds
    while time.monotonic() < end and (job is None or job.poll() is None):
        if result := condition():
            return result
        time.sleep(0.02)
    if job is None:
        raise AssertionError(f"not within {seconds} s")
    if (code := job.poll()) is None:
        os.killpg(job.pid, 9)
    raise AssertionError(f"not within {seconds} s; the job's exit code: {code}", *job.communicate())
