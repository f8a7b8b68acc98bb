"""Several processes behind a URL: each has its own shards, also after kills and failures of the store."""

import json
import os
import subprocess
import sys
import time

import pytest
import runs
from stand_ins import object_stores

from jaxdist.checkpoint import step_folders, steps
from jaxdist.storage import manifest, metric_records, paths

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SHARE = 4_000_000  # bytes of a process
OUTAGE = 10  # seconds


def test_launched_processes_are_killed_while_they_upload_and_resume(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with object_stores.serving("gs") as environment:
        killed_while_they_upload(runs.small(tmp_path), object_stores.fresh("gs"), environment)


def killed_while_they_upload(config, url, environment):
    folder = paths.folder(url)
    checkpoints = folder / "checkpoints"
    job = runs.launch(config, url, "--slow", "0.2", restarts=3, **environment)
    try:
        for process in (1, 0):
            saved = manifest.list_saved_steps(checkpoints)
            # Objects of a step without a manifest.
            runs.until(lambda: step_folders.find_interrupted_save(checkpoints), job=job)
            status = runs.status_rows(folder)
            assert status["processes"] == "2 of 2"
            os.kill(int(status[f"process {process}"].split()[-1]), 9)
            runs.until(lambda saved=saved: manifest.list_saved_steps(checkpoints) > saved, job=job)
    finally:
        code, _, err = runs.ended(job)
    assert code == 0, err
    assert "restart 2 from step" in err
    assert steps(checkpoints) == [35, 40]
    assert [line["step"] for line in metric_records.read_metrics(folder)] == list(range(1, 41))


def shards(url, *arguments, processes, **more):
    """What the processes of `shards.py` print; process i has the access key `process<i>`."""
    joined = {
        "JAX_COORDINATOR_ADDRESS": f"127.0.0.1:{runs.free_port()}",
        "JAX_NUM_PROCESSES": str(processes),
        "JAX_PLATFORMS": "cpu",
        "PYTHONPATH": str(runs.ROOT),
    }
    job = [
        subprocess.Popen(
            [
                sys.executable,
                runs.ROOT / "tests" / "processes" / "shards.py",
                url,
                str(SHARE),
                *arguments,
            ],
            env={
                **{name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ},
                **more,
                **joined,
                "JAX_PROCESS_ID": str(process),
                "AWS_ACCESS_KEY_ID": f"process{process}",
            },
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            process_group=0,
        )
        for process in range(processes)
    ]
    ends = [runs.ended(process) for process in job]
    assert [code for code, *_ in ends] == [0] * processes, ends
    return [json.loads(out.splitlines()[-1]) for _, out, _ in ends]


@pytest.mark.essential
def test_each_process_sends_and_fetches_its_shards_only():
    """Two processes with two workers each, and half of what all share."""
    traffic, slack = object_stores.Traffic(), SHARE / 10
    with object_stores.serving("s3", traffic) as environment:
        url = object_stores.fresh("s3")
        saved = shards(url, "1", processes=2, **environment)
        sent = [traffic.sent[f"process{process}"] for process in range(2)]
        assert all(2.5 * SHARE <= size < 2.5 * SHARE + slack for size in sent), sent
        assert sum(traffic.fetched.values()) < slack
        for processes, share in ((2, 3 * SHARE), (1, 5 * SHARE)):
            traffic.clear()
            restored = shards(url, processes=processes, **environment)
            if processes == 2:
                assert [x["digest"] for x in restored] == [x["digest"] for x in saved]
            fetched = [traffic.fetched[f"process{process}"] for process in range(processes)]
            assert all(share <= size < share + slack for size in fetched), fetched


def test_a_slow_object_store_and_one_that_fails_for_a_while_hold_up_no_step():
    traffic = object_stores.Traffic()
    with object_stores.serving("s3", traffic) as environment:
        url, failed = object_stores.fresh("s3"), []

        def fault(environ):
            """Every upload takes a second; for a while after the first one all requests fail."""
            if environ["REQUEST_METHOD"] == "PUT":
                time.sleep(1)
                failed.append(time.monotonic())
            return bool(failed) and time.monotonic() - failed[0] < OUTAGE

        traffic.fault = fault
        saved = shards(url, "1", processes=2, **environment)
        assert max(x["waited"] for x in saved) < OUTAGE
        traffic.fault = lambda environ: False
        assert steps(url) == [1]
        assert not manifest.find_fault(paths.folder(url) / "1")
