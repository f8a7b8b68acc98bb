"""What launchers of an elastic job make of each other's files, and how many processes they choose."""

import json
import os
import subprocess
import sys

import pytest
from stand_ins.manual_clock import ManualClock

from jaxdist.cli import main
from jaxdist.processes.supervise.elastic import (
    attempt_outcome,
    attempts,
    host_pool,
    launchers,
    world_sizes,
)
from jaxdist.processes.supervise.elastic.attempts import Attempt


def launcher(token, **more):
    fields = {
        "token": token, "host": f"process 7 on {token}", "machine": token, "pid": 7, "joined": 0.0,
        "address": token, "port": 1, "options": "", "processes": 1, "leaving": False,
        "attempt": ("job", 0), "codes": (), "frozen": (), "beat": 0,
    }  # fmt: skip
    return launchers.Launcher(**{**fields, **more})


NEEDS_LINUX = pytest.mark.skipif(
    not launchers.identify_machine(), reason="needs the boot id of Linux"
)


@pytest.fixture
def clock(monkeypatch):
    return ManualClock(monkeypatch, launchers)


@pytest.fixture
def folder(tmp_path):
    attempts.rendezvous_dir(tmp_path).mkdir(parents=True)
    return tmp_path


def test_a_launcher_of_another_host_is_alive_as_long_as_it_writes(folder, clock):
    monitor = launchers.LauncherMonitor(folder)
    launchers.write(folder, launcher("far"))
    assert monitor.poll(0.2) == {}, "it may be long gone"
    launchers.write(folder, launcher("far", beat=1))
    assert monitor.poll(0.2) == {"far": launcher("far", beat=1)}
    clock.sleep(0.25)
    assert monitor.poll(0.2) == {}
    assert [*monitor.poll(10.0)] == ["far"]
    launchers.write(folder, launcher("far", beat=2))
    assert [*monitor.poll(0.2)] == ["far"]
    launchers.remove(folder, "far")
    assert monitor.poll(0.2) == {}


def test_a_launcher_that_was_paused_does_not_declare_others_lost(folder, clock):
    monitor = launchers.LauncherMonitor(folder)
    for beat in (0, 1):
        launchers.write(folder, launcher("far", beat=beat))
        monitor.poll(1.0)
    clock.sleep(1.1)
    assert [*monitor.poll(1.0)] == ["far"]


@NEEDS_LINUX
def test_liveness_of_a_local_launcher_comes_from_the_kernel(folder):
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
    local = launchers.identify_machine()
    launchers.write(folder, launcher("second", machine=local, pid=process.pid, joined=2.0))
    launchers.write(folder, launcher("first", machine=local, pid=os.getpid(), joined=1.0))
    monitor = launchers.LauncherMonitor(folder)
    assert [*monitor.poll(1.0)] == ["first", "second"]
    process.kill()
    process.wait()
    assert [*monitor.poll(1.0)] == ["first"]


@pytest.mark.parametrize("name", ["a.json", "attempt.json"])
@pytest.mark.parametrize(
    "text", ["", "[]", '{"tok', '{"token": "a"}', '{"ranks": {"a": 3}}', "[" * 10**5, "\x00"]
)
@NEEDS_LINUX
def test_damaged_files_are_ignored(folder, name, text):
    launchers.write(folder, launcher("b", machine=launchers.identify_machine(), pid=os.getpid()))
    (attempts.rendezvous_dir(folder) / name).write_text(text)
    assert [*launchers.LauncherMonitor(folder).poll(1.0)] == ["b"]
    assert attempts.read(folder) is None


def test_a_launcher_is_not_believed_to_be_another_one(folder):
    (attempts.rendezvous_dir(folder) / "b.json").write_text(json.dumps(launcher("a")._asdict()))
    assert launchers.read(folder, "b") is None


def test_an_attempt_is_read_as_it_was_published(folder):
    attempt = Attempt("job", 3, {"a": (0, 2), "b": (2, 1)}, address="a:1", step=50, stop="a leaves")
    attempts.publish(folder, attempt)
    assert attempts.read(folder) == attempt
    assert attempt.processes == 3


def test_a_lost_launcher_is_named_with_its_processes():
    attempt = Attempt("job", 0, {"a": (0, 2), "b": (2, 1)})
    both = {"a": launcher("a", codes=(None, None)), "b": launcher("b", codes=(None,))}
    assert not attempt_outcome.is_over(attempt, both)
    left = {"b": both["b"]}
    assert attempt_outcome.is_over(attempt, left)
    end = attempt_outcome.diagnose_host_loss(attempt, left, both)
    assert (end.cause, end.may_restart) == ("lost process 7 on a, with 2 of 3 processes", True)


def test_an_attempt_ends_with_its_first_failure_or_its_last_process():
    attempt = Attempt("job", 1, {"a": (0, 2), "b": (2, 1)})

    def reported(*codes, of=1):
        return {
            "a": launcher("a", attempt=("job", of), codes=codes[:2]),
            "b": launcher("b", attempt=("job", of), codes=codes[2:]),
        }

    assert attempt_outcome.collect_exit_codes(attempt, reported(0, None)) == [0, None, None]
    assert not attempt_outcome.is_over(attempt, reported(0, None, 0))
    assert attempt_outcome.is_over(attempt, reported(0, 0, 0))
    assert attempt_outcome.is_over(attempt, reported(None, None, -9))
    assert not attempt_outcome.is_over(attempt, reported(0, 0, 0, of=0)), "of the attempt before"


def test_the_workers_decide_on_the_number_of_processes():
    chosen = host_pool.HostPool(2, 8, world_sizes.Layout(12, 1, 1))
    assert chosen.choose_size({"a": 4, "b": 3}) == 6
    assert chosen.choose_size({"a": 1}) == 0
    assert chosen.explain_misfit() == ""
    assert "write --min 1" in host_pool.HostPool(2, 4, world_sizes.Layout(7, 1, 1)).explain_misfit()
    assert host_pool.HostPool(2, 7, world_sizes.Layout(7, 1, 1)).explain_misfit() == ""


def test_processes_are_left_out_only_if_enough_others_are_left():
    chosen, both = (
        host_pool.HostPool(2, 4),
        [launcher("a", processes=2), launcher("b", processes=1)],
    )
    assert chosen.pause(both[0], 1, [both[1]])
    assert chosen.collect_offers(both) == {"a": 1, "b": 1}
    assert not chosen.pause(both[0], 1, [both[1]])
    assert chosen.collect_offers([both[0]._replace(leaving=True), both[1]]) == {"b": 1}


@pytest.mark.parametrize(
    ("options", "cure"),
    [
        ("--min 0", "write --min 2"),
        ("--max -1", "write --max 2"),
        ("--min 3 --max 2", "write --min 2"),
        ("--min 1 --max 2 --processes 3", "write --max 3"),
        ("--min 1 --processes 0", "write --processes 2"),
        ("--min 1 --max-restarts -1", "write 3"),
        ("--address a", "write --min 1 --max 2"),
    ],
)
def test_invalid_numbers_are_rejected_with_a_one_line_error(tmp_path, capsys, options, cure):
    config = tmp_path / "config.py"
    config.write_text("")
    command = ["--", "train", str(config), "--workdir", str(tmp_path / "run")]
    assert main.main(["launch", *options.split(), *command]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert cure in line
    assert not (tmp_path / "run").exists()
