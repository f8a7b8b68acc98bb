"""A training outlives the reader of its output, which a dropped ssh connection takes away."""

import contextlib
import os
import subprocess
import sys

import pytest
import runs

import jaxdist as jd
from jaxdist.utils import terminal

# The config prints too.
TALKATIVE = runs.SMALL.replace("time.sleep(slow)", "print(step, flush=True)")
SCRIPT = "exec(open(CONFIG).read()); jd.train(experiment(), FOLDER); print('done')"


@contextlib.contextmanager
def pipe_without_reader():
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as stream:
        yield stream


def test_output_without_a_reader_is_discarded_and_the_streams_come_back(monkeypatch):
    with pipe_without_reader() as out, pipe_without_reader() as err, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", out)
        patch.setattr(sys, "stderr", err)
        with terminal.outlive_reader(), terminal.outlive_reader():
            print("buffered")
            print("flushed", file=sys.stderr, flush=True)
        assert (sys.stdout, sys.stderr) == (out, err)
        print("afterwards", flush=True)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "entry", [pytest.param("train", marks=pytest.mark.essential), "launch", "jd.train"]
)
def test_a_training_without_a_reader_saves_its_last_step(entry, tmp_path):
    config, folder = tmp_path / "config.py", tmp_path / "run"
    config.write_text(TALKATIVE)
    train = ["train", str(config), "--workdir", str(folder)]
    words = {
        "train": ["-m", "jaxdist", *train],
        "launch": ["-m", "jaxdist", "launch", "--", *train],
        "jd.train": ["-c", f"CONFIG, FOLDER = {str(config)!r}, {str(folder)!r}; {SCRIPT}"],
    }[entry]
    with pipe_without_reader() as pipe:
        options = {"stdout": pipe, "stderr": pipe, "env": runs.environment(), "timeout": 300}
        assert subprocess.run([sys.executable, *words], **options).returncode == 0
    assert max(jd.checkpoint.steps(folder / "checkpoints")) == 40
