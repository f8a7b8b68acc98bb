"""Kills processes of supervised runs at random and reports where the time went: goodput by cause.

    python -m benchmarks soak --kills 8                         # 8 kills for each of four methods
    python -m benchmarks soak --minutes 10 --every 30 --steps 9000     # four methods, 2.5 minutes each
    python -m benchmarks soak --kills 2 --methods gossip --steps 150 --processes 2

Each method trains once undisturbed and once with SIGKILL sent to any process, process 0 included. With
`--every` that is so many seconds after the first step of each life, else at any time, start-up included. Then
the recorded losses and the bytes of the last state must be the same. The file is its own config:
`jaxdist train benchmarks/fault_tolerance/soak.py --algorithm gossip`.
"""

import argparse
import contextlib
import hashlib
import itertools
import json
import math
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import optax
import psutil

import jaxdist as jd
from jaxdist.processes.lifecycle import goodput, heartbeats
from jaxdist.processes.supervise import status

METHODS = ("all_reduce", "local_sgd", "gossip", "diloco")
STARTING = ("import", "start", "read", "init", "restore", "compile")
NOT_USEFUL = ("starting", "compiling", "steps done again", "down")
WORKING = ("data", "step", "report", "evaluate", "save", "end")


def experiment(
    *, algorithm: str = "gossip", workers: int = 6, steps: int = 400, save_every: int = 25
) -> jd.Experiment:
    """Digits by one of four methods."""
    sgd = optax.sgd(0.05, momentum=0.9)
    algorithms = {
        "all_reduce": lambda: jd.all_reduce(sgd),
        "local_sgd": lambda: jd.local_sgd(sgd, period=10),
        "gossip": lambda: jd.gossip(sgd, jd.topology.ring(workers)),
        "diloco": lambda: jd.diloco(sgd, optax.sgd(0.7, momentum=0.9, nesterov=True), period=10),
    }
    return jd.Experiment(
        algorithm=algorithms[algorithm](),
        task=jd.tasks.digits(workers, batch_size=16),
        steps=steps,
        workers=workers,
        save_every=save_every,
        evaluate_every=steps,
    )


def keywords(options: argparse.Namespace, method: str) -> dict[str, object]:
    """What the config is called with."""
    named = {"steps": options.steps, "save_every": options.save_every, "workers": options.workers}
    return {"algorithm": method, **named}


@contextlib.contextmanager
def launched(
    options: argparse.Namespace, method: str, folder: Path, log: Path
) -> Iterator[subprocess.Popen[bytes]]:
    """Inside, `jaxdist launch` of this file runs; it is gone afterwards, and its processes with it."""
    command = [sys.executable, "-m", "jaxdist", "launch", "--processes", str(options.processes)]
    command += ["--max-restarts", "1000", "--", "train", __file__, "--workdir", str(folder)]
    for name, value in keywords(options, method).items():
        command += [f"--{name.replace('_', '-')}", str(value)]
    root = str(Path(jd.__file__).parents[1])
    with log.open("ab") as output:
        process = subprocess.Popen(
            command, stdout=output, stderr=output, env={**os.environ, "PYTHONPATH": root}
        )
    try:
        yield process
    finally:
        # The processes of the job end after their supervisor, and write to the folder until then.
        with contextlib.suppress(psutil.NoSuchProcess):
            job = psutil.Process(process.pid).children(recursive=True)
            process.kill()
            psutil.wait_procs(job, timeout=30)
        process.wait()


class Heard(NamedTuple):
    """What process 0 logged during one attempt of the job.

    Attributes:
      began: when its thread began to count the seconds, as its first status has it.
      last: its last status.
    """

    began: float
    last: dict


class Fire(NamedTuple):
    """What happened while somebody killed.

    Attributes:
      kills: process, life, time, phase, why ("due" or "starting") and seconds to the first new step.
      heard: what process 0 said, by life.
      seconds: how long there was somebody who would kill.
    """

    kills: list[dict]
    heard: dict[int, Heard]
    seconds: float


def listen(folder: Path, heard: dict[int, Heard]) -> list[dict]:
    """Notes what process 0 says; returns what all processes of the newest life said last."""
    statuses = heartbeats.read_statuses(folder)
    for heartbeat in statuses:
        if heartbeat["process"] == 0:
            began = heartbeat["time"] - sum(heartbeat["seconds"].values())
            attempt = heartbeat["restarts"]
            heard[attempt] = Heard(heard[attempt].began if attempt in heard else began, heartbeat)
    return [heartbeat for heartbeat in statuses if heartbeat["restarts"] == max(heard, default=0)]


def has_stepped(heartbeat: dict) -> bool:
    """Whether a process has done steps since it was started; a save follows the first ones."""
    return heartbeat["phase"] in WORKING and "save" in heartbeat["seconds"]


def at_its_steps(heartbeat: dict) -> bool:
    """Whether a process is taking steps after the first save, and has not yet done the last one."""
    return heartbeat["phase"] in WORKING[:-1] and "step" in heartbeat["seconds"]


def targets(statuses: list[dict], *, due: bool, early: str) -> tuple[str, list[dict]]:
    """Why somebody may be killed now, and who: nobody, unless it is due or the chosen phase has come.

    Args:
      statuses: what the processes of this life said last.
      due: whether the time of this life has come.
      early: the phase of starting at which this life is killed; empty: none.
    """
    if due:
        return "due", [heartbeat for heartbeat in statuses if at_its_steps(heartbeat)]
    if early and any(heartbeat["phase"] == early for heartbeat in statuses):
        return "starting", statuses
    return "", []


def fire(
    options: argparse.Namespace, process: subprocess.Popen[bytes], folder: Path, draw: random.Random
) -> Fire:
    """Kills until enough were killed, or for long enough, or until the run ends; waits for its end."""
    kills: list[dict] = []
    heard: dict[int, Heard] = {}
    due: dict[int, float] = {}  # for each life, counted from its first step
    early: dict[int, str] = {}  # for each life
    began = now = time.monotonic()
    over = None
    while process.poll() is None:
        time.sleep(0.1)
        statuses, now = listen(folder, heard), time.monotonic()
        attempt, stepping = max(heard, default=0), any(map(at_its_steps, statuses))
        again = any(map(has_stepped, statuses)) and kills and attempt > kills[-1]["life"]
        if again and "seconds" not in kills[-1]:
            kills[-1]["seconds"] = time.time() - kills[-1]["time"]
        enough = now - began >= options.share if options.share else len(kills) >= options.kills
        if enough:
            over = over or now
            continue
        if kills and kills[-1]["life"] >= attempt:
            continue
        if stepping and attempt not in due:
            due[attempt] = now + (options.every or draw.uniform(0.2, 3.0))
        if attempt not in early:
            # Every fifth life or so is killed while it starts; several in a row would wait long.
            some = options.every is None and draw.random() < 0.2
            early[attempt] = draw.choice(STARTING) if some else ""
        expired = now >= due.get(attempt, math.inf)
        why, anybody = targets(statuses, due=expired, early=early[attempt])
        if not anybody:
            continue
        victim = draw.choice(anybody)
        try:
            os.kill(victim["pid"], signal.SIGKILL)
        except ProcessLookupError:
            continue
        named = {name: victim[name] for name in ("process", "phase")}
        kills.append({**named, "life": attempt, "time": time.time(), "why": why})
    listen(folder, heard)  # the last words
    return Fire(kills, heard, (over or now) - began)


def causes(events: list[dict], heard: dict[int, Heard]) -> dict[str, float]:
    """Where the seconds between the supervisor's first and last line went.

    useful: steps that were kept, evaluations, checkpoints. redone: steps after the checkpoint that
    the next life went on from. starting: imports, joining, restoring, compiling. pause: between two lives.
    unseen: before the first and after the last word of a life.

    Each is measured, none is what the others leave: the supervisor's clock has the pauses and the ends
    of a life, process 0 its phases. Seconds that a process lost between two phases, or a life of which
    nobody heard, are missing in the sum.
    """
    seconds: defaultdict[str, float] = defaultdict(float)
    lives = [(a, b) for a, b in zip(events[::2], events[1::2], strict=False)]
    for begin, end in lives:
        if begin["restarts"] not in heard:
            continue
        began, heartbeat = heard[begin["restarts"]]
        spent = heartbeat["seconds"]
        working = sum(spent.get(phase, 0.0) for phase in WORKING)
        first, reached = max(begin["step"], 0), heartbeat["step"]
        lost = max(reached - max(end["step"], 0), 0) if end["event"] == "failed" else 0
        share = lost / (reached - first) if reached > first else 0.0
        inside = sum(spent.get(phase, 0.0) for phase in ("data", "step", "report")) * min(
            share, 1.0
        )
        seconds["useful"] += working - inside
        seconds["redone"] += inside
        seconds["starting"] += sum(spent.get(phase, 0.0) for phase in STARTING)
        seconds["unseen"] += (began - begin["time"]) + (end["time"] - heartbeat["time"])
    for (_, end), (begin, _) in itertools.pairwise(lives):
        seconds["pause"] += begin["time"] - end["time"]
    return dict(seconds)


def digest(options: argparse.Namespace, method: str, folder: Path) -> str:
    """Of all recorded losses and the bytes of the last state."""
    import jax
    import numpy as np

    from jaxdist import checkpoint
    from jaxdist.execution.execute import execute
    from jaxdist.run.config import config_file
    from jaxdist.storage import metric_records

    made = config_file.read(__file__, keywords=keywords(options, method)).experiment
    trainer = execute(made.algorithm, made.task.loss_fn, workers=made.workers)
    like = trainer.init(made.task.init(jax.random.key(made.seed)))
    restored = checkpoint.restore(folder / "checkpoints", like)
    if restored is None or restored.step != options.steps:
        raise SystemExit(
            f"{folder} does not end at step {options.steps}: {restored and restored.step}"
        )
    losses = [(line["step"], line["loss"]) for line in metric_records.read_metrics(folder)]
    data = [np.asarray(x).tobytes() for x in jax.tree.leaves(restored.state)]
    return hashlib.sha256(json.dumps(losses).encode() + b"".join(data)).hexdigest()


def soak(options: argparse.Namespace, method: str, room: Path) -> dict:
    """Trains one algorithm, once undisturbed and once with random kills."""
    draw = random.Random(options.seed)
    calm, folder = room / f"{method}-calm", room / f"{method}-fire"
    began = time.monotonic()
    with launched(options, method, calm, room / "log") as process:
        if process.wait():
            raise SystemExit(f"the undisturbed run failed: {(room / 'log').read_text()[-2000:]}")
    undisturbed = time.monotonic() - began
    began = time.monotonic()
    with launched(options, method, folder, room / "log") as process:
        kills, heard, under_fire = fire(options, process, folder, draw)
        wall = time.monotonic() - began
        if process.wait():
            raise SystemExit(f"the run under fire failed: {(room / 'log').read_text()[-2000:]}")
    events = status.read_supervisor_events(folder)
    seconds, supervised = causes(events, heard), events[-1]["time"] - events[0]["time"]
    status_seconds = {
        name: share * total.seconds
        for total in filter(None, [goodput.read_goodput(folder)])
        for name, share in total.shares.items()
    }
    back = sorted(kill["seconds"] for kill in kills if "seconds" in kill)
    return {
        "method": method,
        "kills": len(kills),
        "of_process_0": sum(kill["process"] == 0 for kill in kills),
        "while_starting": sum(kill["why"] == "starting" for kill in kills),
        "minutes_under_fire": round(under_fire / 60, 2),
        "same_bits": digest(options, method, calm) == digest(options, method, folder),
        "wall_seconds": round(wall, 2),
        "undisturbed_seconds": round(undisturbed, 2),
        "seconds_by_cause": {name: round(value, 2) for name, value in seconds.items()},
        "accounted": round(sum(seconds.values()) / supervised, 4),
        "goodput": round(seconds.get("useful", 0.0) / wall, 4),
        "useful_seconds_of_status": round(
            sum(value for name, value in status_seconds.items() if name not in NOT_USEFUL), 2
        ),
        "kill_to_step_seconds_median": round(back[len(back) // 2], 2) if back else None,
        "kill_to_step_seconds_most": round(back[-1], 2) if back else None,
    }


def main(arguments: list[str] | None = None) -> int:
    """Reads the command line, soaks each method, prints one JSON line for each."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kills", type=int, default=20, help="for each method (20)")
    parser.add_argument(
        "--minutes", type=float, help="instead: under fire, of all methods together"
    )
    parser.add_argument(
        "--every",
        type=float,
        help="seconds from a life's first step to its kill (random, 0.2 to 3; with --minutes 30)",
    )
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--processes", type=int, default=3)
    parser.add_argument("--workers", type=int, default=6)
    parser.add_argument("--steps", type=int, default=4500)
    parser.add_argument("--save-every", type=int, default=25)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--output", type=Path, help="also append the lines to this file")
    options = parser.parse_args(arguments)
    options.share = options.minutes and options.minutes * 60 / len(options.methods)
    if options.minutes:
        options.every = options.every or 30.0
    wrong = 0
    with tempfile.TemporaryDirectory(prefix="jaxdist-soak-") as room:
        for method in options.methods:
            line = json.dumps(soak(options, method, Path(room)))
            wrong += '"same_bits": false' in line
            print(line, flush=True)
            if options.output:
                with options.output.open("a") as file:
                    file.write(line + "\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    # A signal first ends what this has started. Where a shell starts it in the background, SIGINT is ignored,
    # which this undoes.
    for stop_signal in (signal.SIGINT, signal.SIGTERM):
        signal.signal(stop_signal, lambda number, frame: sys.exit(128 + number))
    sys.exit(main())
