"""A process that writes no status is frozen; one that has ended, or is another's, is not."""

import json
import os
import time

import pytest
from stand_ins.manual_clock import ManualClock

from jaxdist.processes.supervise import liveness


@pytest.fixture
def clock(monkeypatch):
    return ManualClock(monkeypatch, liveness)


def write(folder, process, **more):
    (folder / "status").mkdir(exist_ok=True)
    line = {"pid": 10 + process, "phase": "step", "step": 7, "time": time.time(), **more}
    (folder / "status" / f"{process}.json").write_text(json.dumps(line))


def test_only_a_living_process_that_is_silent_is_frozen(tmp_path, clock):
    detector = liveness.FreezeDetector(tmp_path, [10, 11, 12, 13], seconds=0.2)
    assert detector.poll() is None
    for process in range(4):
        write(tmp_path, process)
    write(tmp_path, 1, phase="end")
    write(tmp_path, 2, pid=99)  # what an earlier life left
    assert detector.poll() is None
    clock.sleep(0.3)
    write(tmp_path, 0)
    assert detector.poll() == liveness.Frozen(3, "step", 7, 0.2)
    write(tmp_path, 3)
    assert detector.poll() is None


def test_a_clock_that_jumps_is_not_taken_for_a_hang(tmp_path, clock):
    detector = liveness.FreezeDetector(tmp_path, [10], seconds=0.2)
    for instant in (1e9, 2e9, 5.0):  # forward and back
        write(tmp_path, 0, time=instant)
        assert detector.poll() is None
        clock.sleep(0.15)
    assert detector.poll() is None
    clock.sleep(0.1)
    assert detector.poll() is not None


def test_a_process_that_can_only_touch_its_status_is_alive(tmp_path, clock):
    detector = liveness.FreezeDetector(tmp_path, [10], seconds=0.2)
    write(tmp_path, 0)
    for _ in range(3):
        assert detector.poll() is None
        clock.sleep(0.15)
        os.utime(tmp_path / "status" / "0.json", (clock.time(), clock.time()))
    assert detector.poll() is None
