"""The soak: its accounting, and a short one of real kills."""

import contextlib
import importlib.util
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import runs

spec = importlib.util.spec_from_file_location(
    "soak", runs.ROOT / "benchmarks/fault_tolerance/soak.py"
)
soak = importlib.util.module_from_spec(spec)
spec.loader.exec_module(soak)


EVENTS = [
    {"event": "start", "time": 100.0, "restarts": 0, "step": -1},
    {"event": "failed", "time": 120.0, "restarts": 0, "step": 50},
    {"event": "start", "time": 121.0, "restarts": 1, "step": 50},
    {"event": "done", "time": 141.0, "restarts": 1, "step": 150},
]


def heard(*, lost=0.0):
    """What was heard in two lives, the second of which counts too few seconds."""
    first = {"start": 4.0, "compile": 1.0, "step": 8.0, "save": 2.0}
    second = {"start": 5.0, "step": 10.0 - lost, "data": 2.0}
    return {
        0: soak.Heard(103.0, {"time": 118.0, "step": 100, "seconds": first}),
        1: soak.Heard(122.0, {"time": 139.0, "step": 150, "seconds": second}),
    }


def test_the_seconds_of_two_attempts_add_up_and_lost_steps_are_not_useful():
    seconds = soak.causes(EVENTS, heard())
    assert seconds == {"useful": 18.0, "redone": 4.0, "starting": 10.0, "unseen": 8.0, "pause": 1.0}
    assert sum(seconds.values()) == 41.0


def test_seconds_that_nobody_counted_are_missing_in_the_sum():
    assert sum(soak.causes(EVENTS, heard(lost=3.0)).values()) == 38.0
    of_one = {attempt: life for attempt, life in heard().items() if attempt == 0}
    assert sum(soak.causes(EVENTS, of_one).values()) == 21.0


def test_an_attempt_begins_where_its_first_status_says_and_ends_with_its_last(tmp_path):
    (tmp_path / "status").mkdir()
    lives = {}
    for process, attempt, now, seconds in (
        (0, 0, 110.0, {"import": 2.0}),
        (0, 0, 119.0, {"import": 4.0, "step": 6.5}),  # half a second was lost
        (1, 1, 121.0, {"import": 0.5}),
        (0, 1, 122.0, {"import": 1.0}),
    ):
        status = {"process": process, "restarts": attempt, "time": now, "seconds": seconds}
        status |= {"processes": 2, "pid": 1, "step": 0, "phase": "step", "host": "a"}
        status |= {"lasted": 0.0, "steps_per_second": 0.0}
        (tmp_path / "status" / f"{process}.json").write_text(json.dumps(status))
        statuses = soak.listen(tmp_path, lives)
    assert [(life.began, life.last["time"]) for life in lives.values()] == [
        (108.0, 119.0),
        (121.0, 122.0),
    ]
    assert [status["process"] for status in statuses] == [0, 1]


def test_a_kill_comes_when_it_is_due_or_at_the_chosen_phase():
    def statuses(*phases):
        return [{"phase": phase, "seconds": {phase: 1.0}} for phase in phases]

    starting = statuses("import", "compile")
    assert soak.targets(starting, due=False, early="compile") == ("starting", starting)
    assert soak.targets(starting, due=False, early="restore") == ("", [])
    assert soak.targets(starting, due=False, early="") == ("", [])
    # Due is who has done a step: a life that fetches its first batch still starts.
    both = statuses("step", "data")
    assert soak.targets(both, due=True, early="") == ("due", both[:1])
    assert soak.targets(statuses("save", "compile"), due=True, early="") == ("due", [])


def commands():
    """The command lines of all that runs here."""
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            yield (folder / "cmdline").read_text("utf-8", errors="replace")


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.fresh_interpreter  # it looks for the command lines
def test_a_soak_that_is_stopped_leaves_no_process(tmp_path):
    script = str(runs.ROOT / "benchmarks/fault_tolerance/soak.py")
    environment = {**os.environ, "PYTHONPATH": str(runs.ROOT), "TMPDIR": str(tmp_path)}
    process = subprocess.Popen([sys.executable, script, "--methods", "gossip"], env=environment)
    runs.STARTED.append(process)

    def running():
        folders = list(tmp_path.glob("*/gossip-calm"))
        return [s["pid"] for folder in folders for s in runs.statuses(folder)]

    pids = runs.until(running)
    assert [command for command in commands() if str(tmp_path) in command], "seen while it runs"
    process.send_signal(signal.SIGTERM)
    assert process.wait(60) == 128 + signal.SIGTERM
    runs.until(lambda: not any(map(runs.alive, pids)), seconds=10)
    runs.until(lambda: not any(str(tmp_path) in command for command in commands()), seconds=10)


@pytest.mark.slow
@pytest.mark.processes
def test_three_kills_give_bit_identical_results_and_all_seconds_are_accounted_for(capfd):
    short = "--kills 3 --methods diloco --steps 1200 --every 1 --processes 2 --workers 4"
    assert soak.main(short.split()) == 0
    line = json.loads(capfd.readouterr().out.strip().splitlines()[-1])
    assert line["kills"] == 3
    assert line["same_bits"]
    assert line["accounted"] == pytest.approx(1.0, abs=0.01)
    assert all(seconds >= 0 for seconds in line["seconds_by_cause"].values())
    assert line["while_starting"] == 0, "each was due"
    assert 0 < line["goodput"] < 1
    useful = line["seconds_by_cause"]["useful"]
    assert line["useful_seconds_of_status"] == pytest.approx(useful, rel=0.05)
