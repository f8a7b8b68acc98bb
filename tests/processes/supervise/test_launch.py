"""What a supervisor makes of exit codes and of what the processes told, without starting any."""

import json
import os
import signal
import socket

import pytest

from jaxdist.processes import coordinator, folder_lock
from jaxdist.processes.lifecycle import exits, protocol
from jaxdist.processes.supervise import children, diagnosis, launch


def write_error(folder, process, time, code, message="x"):
    record = {
        "process": process, "time": time, "code": code, "type": "ValueError", "message": message,
        "phase": "step", "step": 9, "traceback": f"ValueError: {message}",
    }  # fmt: skip
    (folder / f"{process}.json").write_text(json.dumps(record))


class Ended:
    """A process that has ended."""

    def poll(self):
        return 0


@pytest.mark.parametrize(
    ("codes", "errors", "code", "cause", "again"),
    [
        # A peer that sees a lost connection is not why.
        ([-9, 70], {1: (2.0, 70)}, 137, "process 0 died of SIGKILL", True),
        ([2, -9], {0: (2.0, 2)}, 137, "process 1 died of SIGKILL", True),
        ([-6, 70], {1: (2.0, 70)}, 70, "process 1: ValueError in phase step of step 9", True),
        ([2, 70], {0: (3.0, 2), 1: (2.0, 70)}, 70, "process 1: ValueError", True),
        ([2, 2], {0: (2.0, 2), 1: (2.1, 2)}, 2, "refused", False),
        ([None, 1], {1: (2.0, 1)}, 1, "refused", False),
        # Nobody told why: an error before there was anybody to tell it.
        ([None, 1], {}, 1, "process 1 ended with code 1", True),
        ([2, None], {}, 2, "refused", False),
        ([None, 75], {}, 75, "process 1 ended with code 75 (stuck", True),
        # It told why: it was not stuck.
        ([None, 75], {1: (2.0, 75)}, 75, "process 1: ValueError in phase step of step 9", True),
        # As any other signal; but not where another process says more.
        ([0, -6], {}, 134, "process 1 died of SIGABRT", True),
        ([-6, 75], {}, 75, "process 1 ended with code 75 (stuck", True),
        ([-6, 2], {}, 2, "refused", False),
    ],
)
def test_the_first_thing_that_went_wrong_is_the_cause(tmp_path, codes, errors, code, cause, again):
    for process, (time, number) in errors.items():
        write_error(tmp_path, process, time, number)
    end = diagnosis.diagnose_failure([Ended()] * len(codes), codes, tmp_path, [])
    assert (end.code, end.may_restart) == (code, again)
    assert end.cause.startswith(cause)


def test_a_process_that_a_stop_reached_too_early_is_no_failure(tmp_path):
    end = diagnosis.diagnose_failure(
        [Ended()] * 2, [-signal.SIGTERM, None], tmp_path, [signal.SIGINT]
    )
    assert (end.code, end.may_restart) == (130, False)


@pytest.mark.parametrize(
    ("supervisor", "restarter", "code"),
    [("", "", 75), ("", "slurm", 75), ("here", "", 0), ("here", "slurm", 0)],
)
def test_a_stopped_run_is_not_finished(tmp_path, monkeypatch, supervisor, restarter, code):
    monkeypatch.setenv(protocol.ERRORS_FOLDER, supervisor and str(tmp_path))
    monkeypatch.setenv(protocol.RESTARTER, restarter)
    assert exits.record_stop(17) == code
    end = diagnosis.diagnose_clean_exit(tmp_path, [])
    assert end.stopped == bool(supervisor)
    assert end.exit_code == (75 if supervisor else 0)
    assert ("to continue, run the same command" in end.details) == bool(supervisor)
    # Who sent the signal to the supervisor was told by it.
    assert diagnosis.diagnose_clean_exit(tmp_path, [signal.SIGTERM]).details == ""


def test_a_run_that_stopped_before_its_first_step_saved_none(tmp_path, monkeypatch):
    monkeypatch.setenv(protocol.ERRORS_FOLDER, str(tmp_path))
    exits.record_stop(0)
    end = diagnosis.diagnose_clean_exit(tmp_path, [])
    assert end.stopped
    assert end.cause.startswith("stopped before the first step")


def test_only_a_checkpoint_with_its_manifest_is_progress(tmp_path):
    assert launch.find_newest_checkpoint(tmp_path) == -1
    for name, whole in (("7", True), ("14", False), ("21.orbax-checkpoint-tmp", True)):
        (tmp_path / "checkpoints" / name).mkdir(parents=True)
        if whole:
            (tmp_path / "checkpoints" / name / "manifest.json").touch()
    assert launch.find_newest_checkpoint(tmp_path) == 7


def test_a_port_that_is_kept_is_given_to_nobody_and_can_be_listened_on():
    with children.reserve_port() as port:
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        coordinator._check_port_is_free(f"127.0.0.1:{port}")
        with socket.socket() as other:
            for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT):  # as gRPC does
                other.setsockopt(socket.SOL_SOCKET, option, 1)
            other.bind(("127.0.0.1", port))
            other.listen()
            with pytest.raises(ValueError, match=f"port {port} is not free"):
                coordinator._check_port_is_free(f"127.0.0.1:{port}")


def test_a_lock_whose_owner_is_gone_is_taken_over(tmp_path):
    (tmp_path / "status").mkdir()
    for lock in (tmp_path / "lock", tmp_path / "status" / "supervisor.lock"):
        lock.write_text("process 4194304 on a host that is gone\n")
    with launch._supervisor_lock(tmp_path), folder_lock.lock_folder(tmp_path):
        owner = (tmp_path / "lock").read_text()
        assert owner == (tmp_path / "status" / "supervisor.lock").read_text()
        assert owner.startswith(f"process {os.getpid()} on ")
        with pytest.raises(ValueError, match=rf"written to by process {os.getpid()} on "):
            folder_lock.lock_folder(tmp_path).__enter__()


def test_a_process_that_dies_of_a_signal_without_a_name_is_restarted(tmp_path):
    end = diagnosis.diagnose_failure([Ended()] * 2, [None, -40], tmp_path, [])
    assert (end.code, end.cause, end.may_restart) == (168, "process 1 died of signal 40", True)
