"""Signals that ask a run to stop, at a bad moment."""

import io
import signal
import subprocess
import sys

import pytest
import runs

from jaxdist.processes import signals

# Two runs, of which the first gets a signal twice, as `timeout` sends it.
TWO_RUNS = """
import dataclasses, os, sys, time
import jaxdist as jd
from jaxdist.run.config.config_file import read

config, folder, number = sys.argv[1:]
experiment = read(config, keywords={"slow": 0.02}).experiment

class Stopping:
    workers = 4

    def batch(self, step):
        if step == 8:
            os.kill(os.getpid(), int(number))
            time.sleep(0.1)
            os.kill(os.getpid(), int(number))
        return experiment.task.stream.batch(step)

stopping = experiment.task._replace(stream=Stopping())
outcome = jd.train(dataclasses.replace(experiment, task=stopping), f"{folder}/first")
assert not outcome.finished and outcome.step >= 1
try:
    outcome.params
except jd.Refused as error:
    print(error, file=sys.stderr)
outcome = jd.train(dataclasses.replace(experiment, steps=8), f"{folder}/second")
print("second run finished:", outcome.finished)
"""


class Interrupted(io.RawIOBase):
    """A terminal on which the first write is interrupted by a signal."""

    def __init__(self):
        self.text = b""

    def writable(self):
        return True

    def write(self, data):
        if not self.text:
            self.text = b"> "
            signal.raise_signal(signal.SIGINT)
        self.text += bytes(data)
        return len(data)


def test_a_signal_in_the_middle_of_a_print_stops_the_run_and_breaks_nothing():
    raw = Interrupted()
    stream = io.TextIOWrapper(io.BufferedWriter(raw), "utf-8")

    def log(line):
        print(line, file=stream, flush=True)

    with signals.stop_requested(log) as stop:
        assert not stop()
        log("step 1")
        assert stop()
    assert raw.text.startswith(b"> step 1\nstopping: saving the finished steps")


@pytest.mark.medium
@pytest.mark.processes
@pytest.mark.parametrize(
    ("number", "code", "last"),
    [
        (signal.SIGTERM, 75, "stopped after step"),
        (signal.SIGINT, 0, "second run finished: True"),
    ],
)
def test_a_script_saves_its_run_and_begins_another_only_after_ctrl_c(tmp_path, number, code, last):
    given = [sys.executable, "-c", TWO_RUNS, runs.small(tmp_path), str(tmp_path), str(int(number))]
    ended = subprocess.run(given, capture_output=True, text=True, check=False)
    assert ended.returncode == code, ended.stderr
    assert ended.stdout.splitlines()[-1].startswith(last)
    assert (tmp_path / "second").exists() == (code == 0)
    # Nobody takes the parameters for those of a whole run.
    assert "the same call resumes the run" in ended.stdout
    assert ("SIGTERM arrived" if code else "so it has no final model") in ended.stderr
