"""What operators need: logs, health, numbers, hooks, the identity of a job, and a memory of bad hosts."""

import errno
import http.client
import json
import re
import shlex
import signal
import threading
import time

import pytest
import runs

from jaxdist.cli import main
from jaxdist.errors import NoRoom
from jaxdist.processes.supervise import health, hooks
from jaxdist.processes.supervise.elastic import identity, launchers
from jaxdist.processes.supervise.elastic.host_pool import HostPool
from jaxdist.storage import atomic


def launcher(token, address, **more):
    given = dict(
        host=token, machine="", pid=1, joined=time.time(), port=0, options="", processes=1, beat=0
    )
    given |= dict(leaving=False, attempt=("job", 0), codes=(), frozen=()) | more
    return launchers.Launcher(token=token, address=address, **given)


def fetched(port, path):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def test_a_job_is_known_by_its_options_config_and_versions_however_they_are_written(tmp_path):
    for name, text in {"a.py": "x\n", "b.py": "x\r\n", "c.py": "y\n"}.items():
        (tmp_path / name).write_bytes(text.encode())

    def of(name, *words):
        return identity.compute_identity(
            ["train", *words, str(tmp_path / name)], str(tmp_path / name)
        )

    job = of("a.py", "--learning-rate", "0.1", "--sparse", "--workdir", "run")
    assert not identity.describe_differences(
        of("b.py", "--workdir=/mnt/run", "--sparse", "--learning_rate=0.1"), job
    )
    assert (
        identity.describe_differences(of("a.py", "--learning-rate", "0.1"), job)
        == "--sparse is given there and not given here"
    )
    assert "of the config" in identity.describe_differences(
        of("c.py", "--learning-rate", "0.1", "--sparse"), job
    )
    assert identity.describe_differences(json.dumps({**json.loads(job), "jax": "9"}), job).endswith(
        "there and 9 here"
    )


def test_a_later_job_leaves_a_bad_host_out_unless_it_needs_it(tmp_path):
    (tmp_path / "status").mkdir()
    first, bad, good = HostPool(1, 2), launcher("a", "north"), launcher("b", "south")
    assert first.pause(bad, 1, [good])
    first.record_pause(tmp_path, bad)
    later, again = HostPool(1, 2), [launcher("c", "north"), launcher("d", "south")]
    (line,) = later.inherit_pauses(tmp_path, again)
    assert "of c failed before, and for 10 minutes" in line
    assert later.collect_offers(again) == {"c": 0, "d": 1}
    assert later.collect_offers(again[:1]) == {"c": 1}


def test_a_launcher_ends_if_the_disk_is_too_full_to_record_a_process_exit(tmp_path, monkeypatch):
    def full(file, **options):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(atomic, "replacing", full)
    launchers.write(tmp_path, launcher("a", "north", codes=(None,)))
    with pytest.raises(NoRoom, match="No space left on device.* free some disk space"):
        launchers.write(tmp_path, launcher("a", "north", codes=(74,)))


@pytest.mark.parametrize(
    ("changed", "why"),
    [({}, ""), ({"silent": 60.0}, "process 1 is silent"), ({"silent": 60.0, "phase": "end"}, "")],
)
def test_a_run_is_healthy_while_its_processes_are(changed, why):
    process = {"process": 1, "phase": "step", "dead": False, "silent": 0.1} | changed
    assert health.unhealthy_reason({"phase": "step", "processes": [process]}) == why
    assert health.unhealthy_reason({}) == "no process runs"


@pytest.mark.parametrize(
    ("hook", "cause"),
    [
        ("./missing.sh", "expected a program"),
        ("echo 'open", "expected a program"),
        ("", "expected a program"),
        ("echo $JAXDIST_EVENT", "no shell reads"),
        ("echo a >> events", "no shell reads"),
    ],
)
def test_a_hook_that_could_not_run_is_rejected_before_the_start(hook, cause, capsys):
    assert main.main(["launch", "--on-event", hook, "--", "train", "missing.py"]) == 2
    assert cause in capsys.readouterr().err


@pytest.mark.parametrize(
    ("hook", "trouble"),
    [("false", "ended with code 1"), ("sleep 30", "was killed after"), ("./gone", "did not start")],
)
def test_a_hook_that_fails_or_hangs_is_named(hook, trouble, monkeypatch, capsys, tmp_path):
    monkeypatch.setenv("JAXDIST_ON_EVENT", hook)
    monkeypatch.setattr(hooks, "TIMEOUT_SECONDS", 0.2 if "sleep" in hook else 30)
    hooks.start_hook(tmp_path, {"event": "failed"})
    for thread in threading.enumerate():
        if thread.name == "hook":
            thread.join()
    assert trouble in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.processes
def test_a_launch_has_logs_health_numbers_and_calls_its_hook(tmp_path):
    folder, logs, events = tmp_path / "run", tmp_path / "logs", tmp_path / "events"
    hook = shlex.join(["sh", "-c", f'echo "$JAXDIST_EVENT: $JAXDIST_CAUSE" >> {events}'])
    options = ("--log-dir", str(logs), "--http", "0", "--on-event", hook)
    train = (
        "train",
        runs.small(tmp_path),
        "--workdir",
        str(folder),
        "--steps",
        "5000",
        "--slow",
        "0.1",
    )
    faults = {"JAXDIST_TEST_FAULTS": "1", "JAXDIST_FAULT_PLAN": "kill:1@step=3"}
    process = runs.start("launch", *options, "--", *train, **faults)
    port = int(
        re.search(r":(\d+)/healthz", process.stderr.readline() + process.stderr.readline())[1]
    )
    assert fetched(port, "/healthz")[0] == 503
    runs.stepping(folder, 2, after=0)
    runs.until(lambda: fetched(port, "/healthz") == (200, "ok\n"))
    numbers = dict(
        line.split() for line in fetched(port, "/metrics")[1].splitlines() if line[0] != "#"
    )
    assert [float(numbers[f"jaxdist_{x}"]) for x in ("processes", "restarts_total", "steps")] == [
        2,
        1,
        5000,
    ]
    process.send_signal(signal.SIGTERM)
    code, out, _ = runs.ended(process)
    assert (code, out) == (75, "")
    called = sorted(events.read_text().splitlines())
    assert [line.split(":")[0] for line in called] == ["failed", "restart", "stopped"]
    assert called[0] == "failed: process 1 died of SIGKILL"
    assert [(logs / f"process_{i}.log").read_text().count("--- restart") for i in (0, 1)] == [2, 2]
    assert "saved step" in (logs / "process_0.log").read_text()


@pytest.mark.slow
@pytest.mark.processes
def test_a_single_process_whose_data_hang_ends_after_the_timeout_that_is_set(tmp_path):
    given = {
        "JAXDIST_TEST_FAULTS": "1",
        "JAXDIST_FAULT_PLAN": "hang:0@data=9",
        "JAXDIST_STALL_TIMEOUT_SECONDS": "40",
    }
    code, _, err = runs.ended(
        runs.start("train", runs.small(tmp_path), "--workdir", str(tmp_path / "run"), **given)
    )
    assert code == 75
    assert "stuck in phase data" in err
