"""What `jaxdist status` reads out of a run's folder."""

import json
import os
import signal
import socket
import subprocess
import sys
import time

import pytest
import runs
from stand_ins.manual_clock import ManualClock

from jaxdist.cli import main
from jaxdist.processes.lifecycle import heartbeats, protocol, rates, watchdog
from jaxdist.run.record import run_folder
from jaxdist.storage import file_lock


@pytest.fixture(autouse=True)
def stopped_clock(request, monkeypatch):
    """A quick test reads its records at the moment at which it has written them."""
    if not any(map(request.node.get_closest_marker, ("medium", "slow"))):
        ManualClock(monkeypatch, request.module, runs, runs.status_command)


def written(folder, *processes, events=()):
    (folder / "status").mkdir()
    for number, more in enumerate(processes):
        record = {
            "process": number, "processes": len(processes), "pid": 10 + number, "host": "h",
            "time": time.time(), "phase": "step", "step": 40, "lasted": 0.1,
            "steps_per_second": 12.5, "restarts": 0, "seconds": {},
        }  # fmt: skip
        (folder / "status" / f"{number}.json").write_text(json.dumps({**record, **more}))
    lines = [json.dumps({"pid": 9, "time": 0.0, **event}) for event in events]
    (folder / "status" / "supervisor.jsonl").write_text("\n".join([*lines, '{"torn']) + "\n")


def test_status_names_the_straggler_the_checkpoint_and_why_there_were_restarts(tmp_path, capsys):
    written(
        tmp_path,
        {"lasted": 30.0},
        {"phase": "data", "step": 12, "lasted": 30.0},
        events=[
            {"event": "start", "restarts": 0},
            {"event": "failed", "cause": "process 1 died of SIGKILL"},
            {"event": "start", "restarts": 1},
        ],
    )
    for name in ("28", "35.orbax-checkpoint-tmp"):
        (tmp_path / "checkpoints" / name).mkdir(parents=True)
        (tmp_path / "checkpoints" / name / "manifest.json").touch()
    (tmp_path / "checkpoints" / "35").mkdir()
    (tmp_path / "experiment.json").write_text('{"keywords": {"steps": 600}}')
    assert main.main(["status", str(tmp_path)]) == 0
    rows = dict(line.split(maxsplit=1) for line in capsys.readouterr().out.splitlines())
    shown = runs.status_rows(tmp_path)
    assert shown["step"] == "12 of 600"
    assert shown["processes"] == "2 of 2"
    assert shown["last checkpoint"].startswith("step 28, ")
    assert shown["restarts"] == "1"
    assert shown["  because"] == "process 1 died of SIGKILL"
    assert shown["stragglers"] == "process 1: 28 steps behind; the others wait for it"
    assert rows["phase"] == "data"


def test_a_frozen_process_is_silent(tmp_path):
    written(tmp_path, {}, {"time": time.time() - 60})
    assert runs.status_rows(tmp_path)["stragglers"] == "process 1: silent for 60 s"


def test_status_shows_what_the_heartbeat_thread_writes(tmp_path):
    with watchdog.start_watchdog(lambda: (0, 1)) as watch:
        watch.enter("step", 17)
        watch.follow(tmp_path)
    (record,) = heartbeats.read_statuses(tmp_path)
    assert (record["phase"], record["step"], record["processes"]) == ("step", 17, 1)
    assert runs.status_rows(tmp_path)["step"] == "17"


@pytest.mark.medium
def test_a_plain_run_shows_nothing_of_the_supervised_one_before_it(tmp_path, capsys):
    """Which had four processes and two restarts, and has ended."""
    folder = tmp_path / "run"
    folder.mkdir()
    written(
        folder,
        *[{"restarts": 2, "phase": "end", "time": time.time() - 60} for _ in range(4)],
        events=[
            {"event": "start", "restarts": 0},
            {"event": "failed", "cause": "process 1 died of SIGKILL"},
            {"event": "start", "restarts": 1},
            {"event": "done", "cause": "done"},
        ],
    )
    before = runs.status_rows(folder)
    assert (before["processes"], before["supervisor"]) == ("4 of 4", "done")
    config = runs.small(tmp_path)
    assert main.main(["train", config, "--steps", "2", "--workdir", str(folder)]) == 0
    shown = runs.status_rows(folder)
    assert (shown["processes"], shown["step"], shown["restarts"]) == ("1 of 1", "2 of 2", "0")
    assert not {"supervisor", "  because", "process 1"} & shown.keys()
    assert shown["stragglers"] == "none"


def test_supervised_processes_keep_what_they_wrote_before_the_claim(tmp_path, monkeypatch):
    written(tmp_path, {}, {"phase": "init"})
    monkeypatch.setenv(protocol.ERRORS_FOLDER, str(tmp_path))
    run_folder.write_record(tmp_path, {"keywords": {}, "source": ""}, before={}, renewed={})
    assert len(heartbeats.read_statuses(tmp_path)) == 2
    monkeypatch.delenv(protocol.ERRORS_FOLDER)
    run_folder.write_record(tmp_path, {"keywords": {}, "source": ""}, before={}, renewed={})
    assert not heartbeats.read_statuses(tmp_path)


def test_a_folder_without_a_status_is_rejected(tmp_path, capsys):
    assert main.main(["status", str(tmp_path)]) == 2
    assert "holds no status" in capsys.readouterr().err


def test_half_a_second_between_two_writes_makes_no_straggler_of_a_fast_process(tmp_path):
    now = time.time()
    written(
        tmp_path,
        {"step": 1000, "steps_per_second": 100.0, "time": now - 0.5},
        {"step": 1050, "steps_per_second": 100.0, "time": now},
    )
    assert runs.status_rows(tmp_path)["stragglers"] == "none"


def test_calls_that_are_queued_make_no_straggler(tmp_path):
    now = time.time()
    written(
        tmp_path,
        {"step": 1000, "steps_per_call": 100, "time": now},
        {"step": 1200, "steps_per_call": 100, "time": now},
    )
    assert runs.status_rows(tmp_path)["stragglers"] == "none"


def test_compiling_does_not_count_for_the_first_rate():
    means = rates.Rates(start_time=0.0)
    for instant, step in ((10.0, 0), (20.0, 0), (25.0, 100)):
        means.update(instant, step, {})
    assert means.rate == 20.0


@pytest.mark.medium
def test_the_rate_counts_steps_and_not_calls(tmp_path):
    """By it a fast process is told from one that the others wait for."""
    with watchdog.start_watchdog(lambda: (0, 1)) as watch:
        watch.follow(tmp_path)
        watch.enter("compile", 500)  # of a run that went on
        for step in range(520, 901, 20):
            watch.enter("step", step)
        (record,) = runs.until(
            lambda: [s for s in heartbeats.read_statuses(tmp_path) if s["steps_per_second"]]
        )
    assert record["steps_per_call"] == 20
    # 400 steps within the first two seconds or a little more.
    assert 400 / 4 < record["steps_per_second"] <= 400 / rates.MEAN_SECONDS


@pytest.mark.parametrize(
    ("shares", "reason"),
    [
        # All batches take equally long, and whose comes last in each step is the one who waits.
        ({"data": 0.9, "loading": 0.95}, ""),
        # The batches of this one take longer, and are ready before they are needed.
        ({"data": 0.0, "loading": 2.0}, ""),
        ({"data": 0.9, "loading": 1.95}, "waits for data 90 % of the time"),
        ({"computing": 0.6}, "computes 60 % of the time"),
        ({"callback": 0.8}, "in a host callback 80 % of the time"),
    ],
)
def test_a_process_that_works_longer_than_the_others_is_a_straggler(tmp_path, shares, reason):
    usual = {"data": 0.0, "loading": 0.9, "computing": 0.1, "callback": 0.0, "held": 0.05}
    written(tmp_path, {"shares": usual}, {"shares": {**usual, **shares}}, {"shares": usual})
    assert runs.status_rows(tmp_path)["stragglers"] == (
        (reason and f"process 1: {reason}") or "none"
    )


def test_a_process_whose_lock_is_free_and_that_is_gone_is_dead(tmp_path):
    gone = subprocess.Popen([sys.executable, "-c", ""])
    gone.wait()
    written(tmp_path, {"pid": gone.pid, "host": socket.gethostname()})
    with file_lock.hold_lock(tmp_path / "lock", folder=tmp_path):
        assert runs.status_rows(tmp_path)["phase"] == "step"
    shown = runs.status_rows(tmp_path)
    assert shown["phase"] == "dead"
    assert shown["processes"] == "0 of 1"
    assert shown["process 0"].startswith("dead; ")
    assert "stragglers" not in shown


def test_a_run_that_was_rejected_under_a_supervisor_waits_for_no_restart(tmp_path):
    """It leaves no lock of its own, and its supervisor has ended too."""
    gone = subprocess.Popen([sys.executable, "-c", ""])
    gone.wait()
    events = [{"event": "start"}, {"event": "failed", "cause": "refused: no room"}]
    written(tmp_path, {"pid": gone.pid, "host": socket.gethostname()}, events=events)
    with file_lock.hold_lock(tmp_path / "status" / protocol.SUPERVISOR_LOCK, folder=tmp_path):
        assert runs.status_rows(tmp_path)["phase"] == "waiting for the restart"
    shown = runs.status_rows(tmp_path)
    assert (shown["phase"], shown["processes"]) == ("dead", "0 of 1")


def test_the_death_of_one_process_is_reported_while_the_others_wait_for_it(tmp_path):
    gone = subprocess.Popen([sys.executable, "-c", ""])
    gone.wait()
    host = {"host": socket.gethostname()}
    written(
        tmp_path, {**host, "pid": os.getpid()}, {**host, "pid": gone.pid, "time": time.time() - 3}
    )
    with file_lock.hold_lock(tmp_path / "lock", folder=tmp_path):
        shown = runs.status_rows(tmp_path)
    assert (shown["phase"], shown["stragglers"]) == ("step", "process 1: dead")


@pytest.mark.slow
@pytest.mark.processes
def test_after_sigkill_a_plain_run_is_dead(tmp_path):
    folder = tmp_path / "run"
    process = runs.start("train", runs.small(tmp_path), "--workdir", str(folder), "--slow", "0.2")
    runs.until(lambda: [s for s in runs.statuses(folder) if s["step"] > 2])
    assert runs.status_rows(folder)["phase"] != "dead"
    process.send_signal(signal.SIGKILL)
    process.wait()
    assert runs.status_rows(folder)["phase"] == "dead"


VALUES = [
    "", "null", "[]", "7", '{"pid": 9}', "[" * 100_000, '{"step": 1e999}', "\udcff", "\x00",
    '{"keywords": 3}', '{"keywords": {"steps": "\\u001b[2J"}}', '{"event": 7, "pid": []}',
    '{"event": "failed", "pid": 9, "cause": {}}', '{"event": "\\u001b[2J", "pid": 9, "cause": "\\u009b"}',
]  # fmt: skip


@pytest.mark.medium
@pytest.mark.parametrize("text", VALUES)
@pytest.mark.parametrize("name", ["status/1.json", "status/supervisor.jsonl", "experiment.json"])
def test_no_file_makes_a_traceback_or_reaches_the_terminal_as_an_escape(
    tmp_path, capsys, name, text
):
    written(tmp_path, {"host": "\x1b]0;title\x07", "supervised": True})
    (tmp_path / name).write_bytes(text.encode("utf-8", "surrogateescape"))
    assert main.main(["status", str(tmp_path)]) == 0
    assert capsys.readouterr().out.replace("\n", "").isprintable()
    assert main.main(["status", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["step"] == 40


@pytest.mark.parametrize("field", ["process", "time", "step", "lasted", "restarts"])
@pytest.mark.parametrize("value", [None, "\x1b[2J", [], -1, 10**400, True])
def test_a_status_with_a_value_of_another_type_is_left_out(tmp_path, field, value):
    written(tmp_path, {}, {field: value})
    assert [status["process"] for status in heartbeats.read_statuses(tmp_path)] == [0]
