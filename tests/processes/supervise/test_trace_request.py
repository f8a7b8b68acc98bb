"""A trace of a run that goes on, when somebody asks for it."""

import concurrent.futures
import gzip
import json
import os
import signal

import pytest
import runs

from jaxdist.cli import main
from jaxdist.errors import Refused
from jaxdist.processes.supervise import trace_request


def is_stepping(folder, count):
    """Whether so many processes take steps."""
    phases = [status["phase"] for status in runs.statuses(folder)]
    return sum(phase in ("data", "step", "report") for phase in phases) == count


@pytest.mark.medium
def test_a_process_traces_its_next_steps_on_request(tmp_path):
    folder = tmp_path / "run"

    def ask():
        runs.until(lambda: is_stepping(folder, 1))
        return trace_request.request_trace(folder, 3)

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        asked = pool.submit(ask)
        config = runs.small(tmp_path)
        arguments = ["--workdir", str(folder), "--slow", "0.05", "--steps", "80"]
        assert main.main(["train", config, *arguments]) == 0
        traced = asked.result()
    assert 1 < traced.first <= 80
    with gzip.open(traced.file) as file:
        events = json.load(file)["traceEvents"]
    assert any(
        "small" in event.get("name", "") or "jit" in event.get("name", "") for event in events
    )
    assert [*traced.file.parent.glob("*.xplane.pb")]
    assert not [*(folder / "status").glob("trace-*")]
    with pytest.raises(Refused, match="process 0 .* does not train"):
        trace_request.request_trace(folder, 3)


@pytest.mark.parametrize("steps", [0, -1, 10**6])
def test_a_trace_of_no_steps_or_too_many_is_rejected(tmp_path, steps):
    with pytest.raises(Refused, match="write --trace 5"):
        trace_request.request_trace(tmp_path, steps)


@pytest.mark.slow
@pytest.mark.processes
def test_any_process_of_a_job_can_be_asked_in_the_shell(tmp_path):
    folder = tmp_path / "run"
    job = runs.launch(runs.small(tmp_path), folder, "--slow", "0.05", "--steps", "2000")
    runs.until(lambda: is_stepping(folder, 2))
    command = ["status", str(folder), "--trace", "4", "--process"]
    code, output, errors = runs.ended(runs.start(*command, "1"))
    assert (code, "processes" in output) == (0, True)
    assert "process_1/plugins" in errors
    assert "ui.perfetto.dev" in errors
    code, _, errors = runs.ended(runs.start(*command, "2"))
    assert (code, "these do: 0, 1" in errors) == (2, True)
    os.kill(job.pid, signal.SIGTERM)
    assert runs.ended(job)[0] == 75
