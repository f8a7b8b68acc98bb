"""The processes of a job are killed one by one, each with the processes that it has started."""

import signal

import pytest
import runs

from jaxdist.processes.supervise import children

pytestmark = [pytest.mark.processes, pytest.mark.fresh_interpreter]


@pytest.mark.medium
def test_a_process_is_killed_with_its_children_and_without_the_others(tmp_path):
    command = ["sh", "-c", 'sleep 60 & echo $! >"$FILE"; wait']
    files = [tmp_path / "first", tmp_path / "second"]
    first, second = (children.start_child(command, 1, {"FILE": str(file)}) for file in files)
    try:
        runs.until(lambda: all(file.exists() and file.read_text() for file in files))
        of_first, of_second = (int(file.read_text()) for file in files)

        children.kill_child(first)
        assert first.poll() == -signal.SIGKILL
        runs.until(lambda: not runs.alive(of_first))
        assert second.poll() is None
        assert runs.alive(of_second)
    finally:
        children.kill_child(first)
        children.kill_child(second)
