"""Runs on `s3://` and `gs://`, against servers on loopback: killed, resumed, looked at and begun from."""

import contextlib
import itertools
import json
import os
import subprocess
import sys
import threading

import pytest
import runs
from stand_ins import object_stores

from jaxdist.cli import main
from jaxdist.run.reports import tail_metrics
from jaxdist.storage import lease, manifest, metric_records, paths, scratch


@pytest.fixture(scope="module")
def s3():
    with object_stores.serving("s3"):
        yield


@pytest.fixture
def folder(s3):
    return paths.folder(object_stores.fresh("s3"))


@pytest.mark.slow
@pytest.mark.essential
def test_a_folder_of_an_object_store_is_empty_until_there_is_an_object_in_it(folder):
    paths.make(folder)
    assert not folder.exists()
    assert paths.children(folder) == []
    assert manifest.list_saved_steps(folder) == []
    paths.remove(folder)
    paths.write(folder / "a" / "b", "x")
    assert [p.name for p in paths.children(folder)] == ["a"]
    paths.move(folder / "a", folder / "c")
    assert paths.read(folder / "c" / "b") == b"x"
    paths.remove(folder / "c")
    assert paths.children(folder) == []
    with pytest.raises(FileNotFoundError):
        paths.read(folder / "c" / "b")
    assert metric_records.read_metrics(folder) == []


def test_a_misspelled_bucket_is_rejected_and_not_made(s3, capsys, tmp_path):
    config = runs.small(tmp_path)
    assert main.main(["train", config, "--workdir", "s3://buckets/run"]) == 2
    assert "s3://buckets/run: " in capsys.readouterr().err
    assert not paths.folder("s3://buckets").exists()


@pytest.mark.medium
def test_a_lock_is_read_while_it_is_renewed(folder):
    """By one request: of two the second would find another version than the first."""
    text, over, seen = json.dumps({"token": "x", "beat": 1}), threading.Event(), []
    paths.write(folder / "lock", text)

    def renew():
        for beat in itertools.count():
            if over.is_set():
                return
            paths.write(folder / "lock", json.dumps({"token": "x", "beat": beat}))

    thread = threading.Thread(target=renew)
    thread.start()
    try:
        seen = [lease.read_lease(folder).get("token") for _ in range(50)]
    finally:
        over.set()
        thread.join()
    assert seen == ["x"] * 50


def test_an_object_store_that_creates_over_what_is_there_has_one_writer_all_the_same(
    folder, monkeypatch
):
    for name, seconds in (("RENEW", 0.05), ("STALE", 2.0)):
        monkeypatch.setattr(lease, f"{name}_SECONDS", seconds)

    def create(file, text):
        paths.write(file, text)
        return True

    monkeypatch.setattr(paths, "create", create)
    with lease.hold_lease(folder, log=print) as check:
        with (
            pytest.raises(ValueError, match=f"written to by process {os.getpid()} on"),
            lease.hold_lease(folder, log=print),
        ):
            pass
        check()


def test_a_temporary_folder_is_gone_after_its_process_was_killed(tmp_path):
    code = (
        "import os\nfrom jaxdist.storage import scratch\nwith scratch.create_folder() as made:\n"
        "    (made / 'x').write_text('x')\n    os.killpg(0, 9)\n"
    )
    killed = subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, "TMPDIR": str(tmp_path), "PYTHONPATH": str(runs.ROOT)},
        process_group=0,
        check=False,
    )
    assert killed.returncode == -9
    runs.until(lambda: not list(tmp_path.iterdir()), seconds=20)
    with scratch.create_folder() as made:
        (made / "x").write_text("x")
    assert not made.exists()


@pytest.mark.slow
@pytest.mark.processes
def test_a_run_is_killed_resumes_and_is_inspected(tmp_path, capsys):
    config, temporary = runs.small(tmp_path), tmp_path / "temporary"
    temporary.mkdir()
    with object_stores.serving("s3") as environment:
        url = object_stores.fresh("s3")
        folder, more = paths.folder(url), {**environment, "TMPDIR": str(temporary)}
        arguments = ["train", config, "--workdir", url]
        # It hangs before its end, so that it is still running however long the checks below take.
        hang = {"JAXDIST_TEST_FAULTS": "1", "JAXDIST_FAULT_PLAN": "hang:0@data=30"}
        first = runs.start(*arguments, **more, **hang)
        try:
            runs.until(
                lambda: (
                    manifest.list_saved_steps(folder / "checkpoints") or first.poll() is not None
                )
            )
            assert main.main(["status", url]) == 0
            output = capsys.readouterr().out
            assert f"process {first.pid} on" in output
            assert "of 40" in output
            assert main.main(arguments) == 2
            assert f"is being written to by process {first.pid} on" in capsys.readouterr().err
        finally:
            first.kill()
            first.communicate()
        runs.until(lambda: not list(temporary.iterdir()), seconds=20)
        saved = manifest.list_saved_steps(folder / "checkpoints")[-1]
        code, out, err = runs.ended(runs.start(*arguments, **more))
        assert code == 0, err
        assert f"resuming: step {saved} of 40" in out
        assert list(temporary.iterdir()) == []
        lines = metric_records.read_metrics(folder)
        assert [line["step"] for line in lines] == list(range(1, 41))
        assert lines[-1]["bytes_sent"] == 32 * 40
        assert main.main(["eval", url]) == 0
        assert "step                    40 of 40" in capsys.readouterr().out
        next_one = ["--steps", "41", "--init-from", url]
        assert main.main(["train", config, "--workdir", f"{url}-more", *next_one]) == 0
        assert (
            f"from step 40 of {url}, 4 workers: copied the whole state" in capsys.readouterr().out
        )
        assert main.main(["compare", url, f"{url}-more", "--workdir", str(tmp_path)]) == 0
        assert "1,280" in capsys.readouterr().out
        assert main.main(["status", url]) == 0
        output = capsys.readouterr().out
        assert "step                    40 of 40" in output
        assert "written to by           no process" in output
        assert "for a run in object storage, only process 0 is visible" in output


def write_run(folder, steps, *, seed=0):
    """The record and the metrics of a run of ten steps."""
    record = {"config": "a.py", "source": "", "steps": 10, "keywords": {"seed": seed}}
    paths.write(folder / "experiment.json", json.dumps(record))
    lines = ({"step": t, "loss": seed + 1 / t, "seconds": t} for t in range(1, steps + 1))
    paths.write(folder / "metrics.jsonl", "".join(json.dumps(line) + "\n" for line in lines))


@pytest.mark.medium
@pytest.mark.parametrize("scheme", ["s3", "gs"])
def test_the_runs_of_a_bucket_are_watched_and_compared(s3, scheme, tmp_path, capsys):
    with object_stores.serving("gs") if scheme == "gs" else contextlib.nullcontext():
        url = object_stores.fresh(scheme)
        sweep = paths.folder(url) / "sweep"
        for seed, steps in enumerate((10, 4, 5)):
            write_run(sweep / f"seed={seed}", steps, seed=seed)
        paths.write(sweep / "seed=2" / "lock", json.dumps({"who": "killed", "time": 1.0}))
        with lease.hold_lease(sweep / "seed=1"):
            assert main.main(["watch", url]) == 0
        rows = [row.split()[:3] for row in capsys.readouterr().out.splitlines()[1:]]
        assert rows == [
            ["seed=0", "10/10", "finished"],
            ["seed=1", "4/10", "training"],
            ["seed=2", "5/10", "interrupted"],
        ]
        table = tmp_path / "table.md"
        assert (
            main.main(["compare", str(sweep), "--workdir", str(tmp_path), "--to", str(table)]) == 0
        )
        assert "| all seeds | 3 |" in table.read_text()
        assert main.main(["watch", f"{url}/nothing"]) == 2
        assert "holds no run" in capsys.readouterr().err


@pytest.mark.medium
def test_a_bucket_is_followed_but_asked_seldom(folder, monkeypatch):
    write_run(folder, 2)
    seldom = tail_metrics.follow_runs([folder])
    first = seldom()
    monkeypatch.setattr(tail_metrics, "STORE_SECONDS", 0.0)
    often = tail_metrics.follow_runs([folder])
    for steps in (2, 6, 6, 3):  # a resumed run removes what it repeats
        write_run(folder, steps)
        ((_, lines),) = often().values()
        assert [line["step"] for line in lines] == [*range(1, steps + 1)]
    assert seldom() is first
