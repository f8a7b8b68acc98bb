"""Kills launchers of an elastic job at random, and starts them again: the seconds until the next step.

    python -m benchmarks elastic                      # 20 kills and returns on four processes
    python -m benchmarks elastic --kills 2 --processes 3

Each launcher offers one process, as one host would. Afterwards every step must have been recorded once. The
config is `soak.py`; `tests/processes/supervise/test_elastic_launch.py` compares the losses.
"""

import argparse
import contextlib
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import jaxdist as jd
from benchmarks.fault_tolerance import soak
from jaxdist.processes.lifecycle import goodput, heartbeats, protocol
from jaxdist.storage import metric_records

WORKERS, SAVE_EVERY = 12, 1000
STEPS = 10**8  # more than anybody waits for


class Cycle(NamedTuple):
    """A launcher that was killed, and started again.

    Attributes:
      to_step: seconds from its end to the next step of the others.
      to_return: seconds from its start to the next step with all processes.
    """

    to_step: float
    to_return: float


def start(folder: Path, log: Path, *numbers: str) -> subprocess.Popen[bytes]:
    """One of the launchers of a run by gossip."""
    given = {"workdir": folder, "steps": STEPS, "workers": WORKERS, "save-every": SAVE_EVERY}
    command = [sys.executable, "-m", "jaxdist", "launch", *numbers, "--", "train", soak.__file__]
    command += [str(word) for name, value in given.items() for word in (f"--{name}", value)]
    root = str(Path(jd.__file__).parents[1])
    with log.open("ab") as output:
        return subprocess.Popen(
            command,
            stdout=output,
            stderr=output,
            env={**os.environ, "PYTHONPATH": root},
        )


def next_step(folder: Path, *, after: int, processes: int) -> int:
    """Waits for a new step of so many processes, in a later attempt than `after`; returns its number."""
    while True:
        for heartbeat in heartbeats.read_statuses(folder):
            later = heartbeat["restarts"] > after and heartbeat["processes"] >= processes
            first = heartbeat.get("first")
            if later and first is not None and heartbeat["step"] > first:
                return heartbeat["restarts"]
        time.sleep(0.05)


def cycles(
    launch: Callable[[], subprocess.Popen[bytes]],
    launchers: list[subprocess.Popen[bytes]],
    folder: Path,
    *,
    kills: int,
    draw: random.Random,
) -> Iterator[Cycle]:
    """Kills one of the launchers again and again, and replaces it as soon as the others resume."""
    count = len(launchers)
    attempt = next_step(folder, after=-1, processes=count)
    for _ in range(kills):
        time.sleep(draw.uniform(0.2, 2.0))
        victim = draw.randrange(count)
        killed = time.monotonic()
        launchers[victim].kill()
        launchers[victim].wait()
        attempt = next_step(folder, after=attempt, processes=1)
        stepped = time.monotonic()
        launchers[victim] = launch()
        attempt = next_step(folder, after=attempt, processes=count)
        yield Cycle(stepped - killed, time.monotonic() - stepped)


@contextlib.contextmanager
def ending(
    launchers: list[subprocess.Popen[bytes]],
) -> Iterator[list[subprocess.Popen[bytes]]]:
    """A context that kills the launchers which are left at its end; the kernel kills their processes."""
    try:
        yield launchers
    finally:
        for process in launchers:
            process.kill()
            process.wait()


def under_fire(options: argparse.Namespace, folder: Path, log: Path) -> list[Cycle]:
    """A run whose launchers are killed and started again, and which is then stopped."""
    numbers = ("--min", "1", "--max", str(options.processes), "--processes", "1")

    def launch() -> subprocess.Popen[bytes]:
        return start(folder, log, *numbers)

    draw, times = random.Random(options.seed), []
    launchers = [launch() for _ in range(options.processes)]
    with ending(launchers):
        for cycle in cycles(launch, launchers, folder, kills=options.kills, draw=draw):
            print(f"{cycle.to_step:.2f} s, {cycle.to_return:.2f} s", file=sys.stderr, flush=True)
            times.append(cycle)
        for process in launchers:
            process.send_signal(signal.SIGTERM)
        codes = [process.wait() for process in launchers]
        if set(codes) - {0, protocol.RESTART}:
            raise SystemExit(f"the run under fire failed: {log.read_text()[-2000:]}")
    return times


def measure(options: argparse.Namespace, room: Path) -> dict:
    """The seconds of all cycles, and whether the run has lost a step."""
    folder = room / "run"
    times = under_fire(options, folder, room / "log")
    recorded = [line["step"] for line in metric_records.read_metrics(folder)]
    back = sorted(cycle.to_step for cycle in times)
    spent = goodput.read_goodput(folder)
    return {
        "kills": len(times),
        "steps": len(recorded),
        "complete": recorded == [*range(1, len(recorded) + 1)],
        "kill_to_step_seconds_median": round(statistics.median(back), 2),
        "kill_to_step_seconds_most": round(back[-1], 2),
        "start_to_all_seconds_median": round(
            statistics.median(cycle.to_return for cycle in times), 2
        ),
        "training": round(spent.shares.get(goodput.TRAINING, 0.0), 3) if spent else None,
    }


def main(arguments: list[str] | None = None) -> int:
    """Reads the command line, and prints one JSON line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--processes", type=int, default=4)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="jaxdist-elastic-") as room:
        result = measure(options, Path(room))
    print(json.dumps(result), flush=True)
    return 0 if result["complete"] else 1


if __name__ == "__main__":
    # A signal first ends what this has started.
    for stop_signal in (signal.SIGINT, signal.SIGTERM):
        signal.signal(stop_signal, lambda number, frame: sys.exit(128 + number))
    sys.exit(main())
