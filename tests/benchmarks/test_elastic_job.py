"""The benchmark of elastic jobs, with fewer kills."""

import json

import pytest

from benchmarks.fault_tolerance import elastic


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.processes
def test_launchers_are_killed_and_return_and_no_step_is_lost(capfd):
    assert elastic.main(["--kills", "2", "--processes", "2"]) == 0
    line = json.loads(capfd.readouterr().out.strip().splitlines()[-1])
    assert (line["kills"], line["complete"]) == (2, True)
    assert 0 < line["kill_to_step_seconds_median"] <= line["kill_to_step_seconds_most"]
    assert 0 < line["training"] < 1
