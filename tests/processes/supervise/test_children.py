"""The processes of a job come from a fork server that has imported JAX once."""

import os
import signal

import pytest
import runs

from jaxdist.processes.supervise import children

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.fresh_interpreter]
CONFIG = """
import os, pathlib, sys, time
import numpy as np

assert "flax" in sys.modules, "every restart would import it again"
here = pathlib.Path(__file__).parent / os.environ["NAME"]
here.write_text(f"{os.getppid()} {np.random.random()} {sys.stdin.read()!r} {sys.argv[1:]}")
time.sleep(60)
"""


@pytest.fixture
def command(tmp_path):
    (tmp_path / "sleeps.py").write_text(CONFIG)
    return ["train", str(tmp_path / "sleeps.py")]


def started(server, name, folder):
    """A process of the job, and what its config wrote."""
    child = children.start_child(server, {"NAME": name})
    file = folder / name
    runs.until(lambda: file.exists() and file.read_text())
    return child, file.read_text().split(" ", 2)


def test_processes_are_forked_and_killed_one_by_one_or_with_their_server(tmp_path, command):
    with children.manage_fork_server(command, 1) as server:
        runs.until(lambda: children.poll_ready(server()))
        (first, (parent, drawn, rest)), (second, others) = (
            started(server(), name, tmp_path) for name in ("first", "second")
        )
        assert [int(parent), int(others[0])] == [server().process.pid] * 2
        # As in processes that were started by themselves.
        assert drawn != others[1]
        assert rest == others[2] == f"'' {command}"

        first.kill()
        assert first.poll() == -signal.SIGKILL
        assert second.poll() is None

        before = server().process
        before.kill()
        runs.until(lambda: second.poll() == -signal.SIGKILL)
        runs.until(lambda: not runs.alive(second.pid))
        assert server().process is not before
        last = server().process.pid
    assert not os.path.exists(f"/proc/{last}")
