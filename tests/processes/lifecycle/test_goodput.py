"""What the time of a run was good for, over all its restarts."""

import json
import time

import pytest
import runs

from jaxdist.cli import main
from jaxdist.processes.lifecycle import goodput, heartbeats, protocol, watchdog


def life(began, seconds, first, step, phase="step"):
    return {
        "time": began + sum(seconds.values()),
        "seconds": seconds,
        "first": first,
        "step": step,
        "phase": phase,
    }


def test_every_second_from_the_first_to_the_last_has_a_cause():
    lives = [
        life(100, {"import": 3.0, "compile": 2.0, "step": 9.0, "report": 1.0, "save": 5.0}, 0, 100),
        # Killed while it starts, when it does not know its step.
        life(125, {"import": 4.0, "restore": 1.0}, None, 0, "restore"),
        life(130, {"import": 2.0, "data": 1.0, "step": 7.0}, 50, 130, "end"),
        # Somebody went on the next day.
        life(9000, {"import": 2.0, "evaluate": 8.0}, 130, 130, "end"),
    ]
    total = goodput.compute_goodput([goodput.Life(**fields, restarts=0) for fields in lives])
    assert total.seconds == 50.0
    assert {name: round(50 * share, 6) for name, share in total.shares.items()} == {
        "starting": 12.0,
        "compiling": 2.0,
        "training": 12.0,  # half of the 10 s of the first life was for nothing
        "steps done again": 5.0,
        "saving": 5.0,
        "waiting for data": 1.0,
        "evaluating": 8.0,
        "down": 5.0,
    }


def test_each_process_leaves_its_time_to_the_next_and_a_torn_line_is_left_out(tmp_path):
    for step in (3, 5):
        time.sleep(0.01)
        with watchdog.start_watchdog(lambda: (0, 1)) as watch:
            watch.follow(tmp_path)
            watch.enter("compile", step - 2)
            time.sleep(0.01)
            watch.enter("step", step)
            time.sleep(0.01)
    file = tmp_path / "status" / protocol.LIVES
    (first,) = map(json.loads, file.read_text().splitlines())
    assert (first["first"], first["step"], first["phase"]) == (1, 3, "step")
    goodput.clear_statuses(tmp_path)
    assert not heartbeats.read_statuses(tmp_path)
    before = goodput.read_goodput(tmp_path)
    assert before.shares.keys() >= {"compiling", "training", "down"}
    with file.open("a") as lives:
        lives.write('{"time": 1')
    assert goodput.read_goodput(tmp_path) == before


@pytest.mark.medium
def test_the_status_of_a_run_shows_its_goodput(tmp_path, capsys):
    config, folder = runs.small(tmp_path), tmp_path / "run"
    assert main.main(["train", config, "--steps", "2", "--workdir", str(folder)]) == 0
    shown = runs.status_rows(folder)["trained"]
    assert " % of " in shown
    assert "starting" in shown
    assert sum(goodput.read_goodput(folder).shares.values()) == pytest.approx(1)


def test_steps_before_a_checkpoint_that_was_damaged_are_done_again():
    lives = [
        life(0, {"step": 20.0}, 0, 20),
        life(20, {"step": 3.0}, 15, 18),
        life(23, {"step": 15.0}, 5, 20),  # from an older checkpoint than the life before
    ]
    shares = goodput.compute_goodput(
        [goodput.Life(**fields, restarts=0) for fields in lives]
    ).shares
    assert {name: round(38 * share, 6) for name, share in shares.items()} == {
        "training": 20.0,
        "steps done again": 18.0,
    }
