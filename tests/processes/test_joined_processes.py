"""The same command started in several processes: they join by themselves and are one run."""

import json
import os
import re
import subprocess
import sys

import pytest
import runs

from jaxdist import checkpoint
from jaxdist.cli import main

# Processes that each start JAX: minutes on a busy machine of two cores.
pytestmark = [pytest.mark.processes, pytest.mark.slow]

SHELL = "import sys; from jaxdist.cli.main import main; sys.exit(main())"


def start(process, processes, port, *arguments, program=("-c", SHELL), **more):
    """`jaxdist ARGUMENTS` as one of several processes, each with one device."""
    keep = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
    joined = {
        "JAX_COORDINATOR_ADDRESS": f"127.0.0.1:{port}",
        "JAX_NUM_PROCESSES": str(processes),
        "JAX_PROCESS_ID": str(process),
    }
    return subprocess.Popen(
        [sys.executable, *program, *map(str, arguments)],
        cwd=runs.ROOT,
        env={**keep, **joined, "PYTHONPATH": str(runs.ROOT), "JAX_PLATFORMS": "cpu", **more},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def finished(processes):
    """What they said; if one hangs, all are ended and what they said is shown."""
    try:
        return [process.communicate(timeout=120) for process in processes]
    except subprocess.TimeoutExpired:
        for process in processes:
            process.kill()
        raise AssertionError([process.communicate() for process in processes]) from None


@pytest.mark.essential
def test_two_processes_are_one_run_with_the_same_examples(tmp_path):
    config, port = runs.small(tmp_path), runs.free_port()
    arguments = ["train", config, "--workdir"]
    together = [start(i, 2, port, *arguments, tmp_path / "two") for i in range(2)]
    outputs = finished(together)
    assert [process.returncode for process in together] == [0, 0], outputs
    alone = start(0, 1, runs.free_port(), *arguments, tmp_path / "one")
    finished([alone])
    two, single = runs.lines(tmp_path / "two"), runs.lines(tmp_path / "one")
    assert [line["step"] for line in two] == list(range(1, 41))
    # The same batches and keys; sums over two devices differ in the last bits.
    for a, b in zip(two, single, strict=True):
        assert a["loss"] == pytest.approx(b["loss"], rel=1e-3, abs=1e-9)
    assert "4 workers on 2 x cpu" in outputs[0][0]
    assert "test accuracy" in outputs[0][0]
    for words in ("step 0", "test accuracy", "run folder"):
        assert words not in outputs[1][0], "one process speaks for all"


SLOW_STORE = """
import time
import fsspec.implementations.local

def slow(self, here, there, callback=None, whole=fsspec.implementations.local.LocalFileSystem.put_file):
    time.sleep({seconds})
    whole(self, here, there)

fsspec.implementations.local.LocalFileSystem.put_file = slow
"""


@pytest.mark.parametrize("seconds", [12, 1000])
def test_a_slow_upload_completes_and_a_stuck_one_is_aborted(tmp_path, monkeypatch, seconds):
    """Seven files, four at a time: longer than the stall timeout of whoever waits, 20 s and 10 s."""
    config, port, folder = tmp_path / "slow.py", runs.free_port(), tmp_path / "run"
    config.write_text(runs.SMALL + SLOW_STORE.format(seconds=seconds))
    given = ["train", config, "--steps", 2, "--workdir", f"file://{folder}"]
    together = [start(i, 2, port, *given, JAXDIST_STALL_TIMEOUT_SECONDS="20") for i in range(2)]
    outputs = finished(together)
    codes, errors = {process.returncode for process in together}, [err for _, err in outputs]
    if seconds == 12:
        assert codes == {0}, outputs
        took = map(int, re.findall(r"saving the checkpoint \((\d+) s\)", errors[0]))
        assert max(took) > 20, "it took longer than the stall timeout"
        assert checkpoint.steps(folder / "checkpoints") == [2]
    else:
        assert 75 in codes, outputs
        assert any("stuck in phase save for 3" in err for err in errors), outputs
        assert not checkpoint.steps(folder / "checkpoints")


def test_hosts_that_do_not_share_the_folder_get_an_error(tmp_path):
    config, port = runs.small(tmp_path), runs.free_port()
    together = [
        start(i, 2, port, "train", config, "--workdir", tmp_path / f"host{i}") for i in range(2)
    ]
    outputs = finished(together)
    for process, (_, err) in zip(together, outputs, strict=True):
        assert process.returncode == 2, err
        assert "of process 0 is not visible to process 1: expected a folder that all" in err


def restarts(processes, *arguments):
    """What each process of a job of `tests/processes/restarts.py` printed, as JSON."""
    port, program = runs.free_port(), ("tests/processes/restarts.py",)
    job = [start(i, processes, port, *arguments, program=program) for i in range(processes)]
    outputs = finished(job)
    assert [process.returncode for process in job] == [0] * processes, outputs
    return [[json.loads(x) for x in out.splitlines() if x.startswith("{")] for out, _ in outputs]


def values_of(outputs, name):
    return [line[name] for lines in outputs for line in lines if name in line]


def from_to(folder, before, after):
    """Saves in jobs of so many processes each, and restores every one of these in each of the others."""
    saved = {n: restarts(n, folder / f"of{n}", 2, 0) for n in before}
    (bits,) = {digest for outputs in saved.values() for digest in values_of(outputs, "digest")}
    places = [f"{folder}/of{n}/disk" for n in before] + [
        f"file://{folder}/of{n}/url" for n in before
    ]
    ends = set()
    for n in after:
        outputs = restarts(n, folder / f"again{n}", 6, 2, *places)
        for lines in outputs:
            # Bit for bit what was saved, on a disk and in a store, in every process.
            assert [x["digest"] for x in lines if "restored" in x] == [bits] * len(places)
            assert {x["step"] for x in lines if "restored" in x} == {2}
        ends |= {x["digest"] for lines in outputs for x in lines if "saved" in x}
        for first in saved.values():
            seen = [i for ids in values_of(first, "ids") + values_of(outputs, "ids") for i in ids]
            assert sorted(seen) == list(range(12 * 2 * 8)), "each example once in an epoch"
    assert len(ends) == 1, "the same run in any number of processes"
    assert checkpoint.steps(folder / f"again{after[0]}" / "disk") == [7, 8]


@pytest.mark.essential
def test_a_run_of_two_processes_resumes_in_one(tmp_path):
    from_to(tmp_path, [2], [1])


@pytest.mark.timeout(900)  # ten processes
def test_runs_of_one_and_three_processes_resume_in_four_and_two(tmp_path):
    from_to(tmp_path, [1, 3], [4, 2])


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (["--workers", 6], "4 workers, 6 from now on: shared state is kept"),
        (
            ["--method", "all_reduce", "--steps", 40],
            "copied the parameters only, starting at step 0",
        ),
    ],
)
@pytest.mark.filterwarnings("ignore:with . workers instead of . the data may have another order")
def test_two_processes_begin_from_the_run_of_one(tmp_path, change, message):
    config = tmp_path / "any.py"
    config.write_text(runs.TWO_METHODS)
    source, port = tmp_path / "source", runs.free_port()
    assert main.main(["train", str(config), "--steps", "14", "--workdir", str(source)]) == 0
    given = ["train", config, "--steps", 28, *change, "--init-from", source, "--workdir"]
    assert main.main([str(x) for x in [*given, tmp_path / "one"]]) == 0
    together = [start(i, 2, port, *given, tmp_path / "two") for i in range(2)]
    heard = finished(together)
    assert [process.returncode for process in together] == [0, 0], heard
    assert message in heard[0][0]
    single, two = (runs.lines(tmp_path / name) for name in ("one", "two"))
    assert [line["step"] for line in two] == [line["step"] for line in single]
    for a, b in zip(single, two, strict=True):
        assert a["loss"] == pytest.approx(b["loss"], rel=1e-3, abs=1e-9)
    # And one process begins from the run of two.
    back = [
        "train",
        config,
        *change,
        "--workers",
        4,
        "--steps",
        60,
        "--init-from",
        tmp_path / "two",
    ]
    assert main.main([str(x) for x in [*back, "--workdir", tmp_path / "back"]]) == 0
    assert runs.lines(tmp_path / "back")[0]["loss"] < 0.5 * runs.lines(source)[0]["loss"]


def test_two_processes_with_a_worker_each_begin_from_a_run_of_one_worker(tmp_path):
    config = tmp_path / "any.py"
    config.write_text(runs.TWO_METHODS)
    source, port = tmp_path / "source", runs.free_port()
    given = ["train", config, "--workers"]
    assert main.main([str(x) for x in [*given, 1, "--steps", 14, "--workdir", source]]) == 0
    more = [*given, 2, "--steps", 21, "--init-from", source, "--workdir", tmp_path / "two"]
    together = [start(i, 2, port, *more) for i in range(2)]
    heard = finished(together)
    assert [process.returncode for process in together] == [0, 0], heard
    assert "from step 14" in heard[0][0]
    assert "1 workers, 2 from now on: shared state is kept" in heard[0][0]
    assert [line["step"] for line in runs.lines(tmp_path / "two")] == list(range(15, 22))


def test_processes_behind_a_url_are_one_run_and_one_writer(tmp_path):
    config, port, url = runs.small(tmp_path), runs.free_port(), f"file://{tmp_path}/run"
    arguments = ["train", config, "--steps", 20, "--workdir", url]
    together = [start(i, 2, port, *arguments) for i in range(2)]
    outputs = finished(together)
    assert [process.returncode for process in together] == [0, 0], outputs
    assert [line["step"] for line in runs.lines(tmp_path / "run")] == list(range(1, 21))
    assert checkpoint.steps(url) == []
    assert checkpoint.steps(f"{url}/checkpoints") == [14, 20]
    assert "already complete: step 20 of 20" in finished([start(0, 1, port, *arguments)])[0][0]


@pytest.mark.essential
def test_workers_that_leave_a_process_without_any_are_rejected(tmp_path):
    config, port = runs.small(tmp_path), runs.free_port()
    together = [start(i, 3, port, "train", config, "--workdir", tmp_path / "run") for i in range(3)]
    for process, (_, err) in zip(together, finished(together), strict=True):
        assert process.returncode == 2, err
        assert "--workers 4 leaves process 2 of 3 without a worker" in err


def test_nan_of_one_worker_ends_both_processes_at_its_step(tmp_path):
    config, port = runs.small(tmp_path), runs.free_port()
    arguments = ["train", config, "--spoiled", 12, "--workdir", tmp_path / "run"]
    together = [start(i, 2, port, *arguments) for i in range(2)]
    for process, (_, err) in zip(together, finished(together), strict=True):
        assert process.returncode == 1, err
        assert "step 12: worker 2 has a value that is not finite in its loss" in err
    assert checkpoint.steps(tmp_path / "run" / "checkpoints") == [7, 10]
