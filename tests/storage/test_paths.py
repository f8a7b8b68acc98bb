"""Checkpoints and runs behind a URL: the same promises, though a store has no rename and no kernel lock."""

import concurrent.futures
import itertools
import json
import os
import queue
import subprocess
import sys
import threading

import fsspec
import jax
import jax.numpy as jnp
import numpy as np
import pytest
import runs
from stand_ins import object_stores

from jaxdist.checkpoint import checkpoint, step_folders
from jaxdist.checkpoint.async_save import open_saver
from jaxdist.cli import main
from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import protocol
from jaxdist.run.record import run_folder
from jaxdist.storage import lease, manifest, metric_records, paths, retries

COUNT = itertools.count()


@pytest.fixture(
    params=[
        "memory",
        *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("file", "s3", "gs")),
    ]
)
def url(request, tmp_path):
    """A folder of its own in a store; packages of fsspec take `[1]` for a pattern."""
    if request.param == "file":
        yield f"file://{tmp_path}/hidden=[1]"
    elif request.param == "memory":
        yield f"memory://bucket/{next(COUNT)}/hidden=[1]"
    else:
        with object_stores.serving(request.param):
            yield f"{object_stores.fresh(request.param)}/hidden=[1]"


def state_of(seed):
    draw = np.random.default_rng(seed)
    return {
        "w": jnp.asarray(draw.normal(size=(8, 5)), jnp.float32),
        "half": jnp.asarray(draw.normal(size=3), jnp.bfloat16),
        "key": jax.random.key(seed),
        "none": jnp.zeros((8, 0)),
    }


def bits(state):
    data = {**state, "key": jax.random.key_data(state["key"])}
    return {name: (str(x.dtype), x.shape, np.asarray(x).tobytes()) for name, x in data.items()}


def files_of(url, step):
    return manifest.list_files(paths.folder(url) / str(step))


def names(url):
    return sorted({p.name for p in paths.children(paths.folder(url))})


@pytest.mark.medium
def test_a_round_trip_is_bit_for_bit_and_old_steps_are_deleted(url):
    assert checkpoint.restore(url, state_of(0)) is None
    for step in (1, 2, 3):
        checkpoint.save(url, step, state_of(step), extra={"at": step}, keep=2)
    assert names(url) == ["2", "3"]
    restored = checkpoint.restore(url, state_of(0))
    assert (restored.step, restored.extra, restored.refused) == (3, {"at": 3}, ())
    assert bits(restored.state) == bits(state_of(3))
    with pytest.raises(ValueError, match="already holds an intact step 3"):
        checkpoint.save(url, 3, state_of(3))


def test_a_folder_named_like_a_pattern_is_removed_without_those_that_match_it(url):
    others = url.replace("[1]", "1")
    for folder in (url, others):
        checkpoint.save(folder, 1, state_of(1))
    paths.remove(paths.folder(url) / "1")
    assert (names(url), names(others)) == ([], ["1"])
    assert checkpoint.restore(others, state_of(0)).step == 1


@pytest.mark.medium
def test_a_flipped_bit_in_an_array_with_an_object_of_its_own_is_detected(url):
    """Small arrays are stored in the index, and large ones are downloaded and verified separately."""
    state = {"w": jnp.asarray(np.random.default_rng(0).normal(size=100_000), jnp.float32)}
    for step in (1, 2):
        checkpoint.save(url, step, state)
    file = max(files_of(url, 2).values(), key=lambda file: len(file.read_bytes()))
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(bytes(content))

    restored = checkpoint.restore(url, state)
    assert restored.step == 1
    assert file.name in restored.refused[0]


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["flipped", "cut", "deleted"])
def test_any_damage_to_any_object_is_detected_and_the_older_step_is_taken(url, kind):
    for step in (1, 2):
        checkpoint.save(url, step, state_of(step))
    listed = {**files_of(url, 2), manifest.MANIFEST: paths.folder(url) / "2" / manifest.MANIFEST}
    assert len(listed) >= 6
    if url.startswith(("s3", "gs")):  # whose requests take long, and where the files are the same
        listed = dict(list(listed.items())[::3])
    for name, file in listed.items():
        whole = file.read_bytes()
        if kind == "deleted":
            paths.unlink(file)
        elif not whole:
            continue
        else:
            changed = bytes([*whole[:-1], whole[-1] ^ 1]) if kind == "flipped" else whole[:-1]
            file.write_bytes(changed)
        restored = checkpoint.restore(url, state_of(0))
        assert restored.step == 1, name
        assert name.split("/")[-1] in restored.refused[0]
        assert bits(restored.state) == bits(state_of(1))
        file.write_bytes(whole)
    assert checkpoint.restore(url, state_of(0)).step == 2


@pytest.mark.medium
def test_a_run_with_only_corrupt_steps_is_rejected_and_a_broken_step_is_set_aside(url):
    checkpoint.save(url, 1, state_of(1))
    (paths.folder(url) / "1" / "about" / "metadata").write_text("{")
    with pytest.raises(checkpoint.NothingIntact, match="step 1 refused: about/metadata has"):
        checkpoint.restore(url, state_of(0))
    checkpoint.save(url, 1, state_of(2))
    assert names(url) == ["1", "1.refused-1"]
    assert bits(checkpoint.restore(url, state_of(0)).state) == bits(state_of(2))


def test_a_copy_reports_progress_inside_a_file(url, monkeypatch):
    moved = []
    checkpoint.write(
        url, 1, checkpoint.prepare_state(state_of(1)), heartbeat=lambda: moved.append(1)
    )
    files = len(files_of(url, 1)) + 1
    assert len(moved) >= files
    monkeypatch.setattr(type(paths.get_file_system(paths.folder(url))), "blocksize", 16)
    before = len(moved)
    checkpoint.write(
        url, 2, checkpoint.prepare_state(state_of(2)), heartbeat=lambda: moved.append(1)
    )
    # The local disk behind file:// copies a file in one call.
    assert url.startswith("file") or len(moved) - before > 2 * files


@pytest.mark.parametrize("after", [0, 1, 4])
def test_a_kill_while_a_step_is_copied_leaves_no_step(url, monkeypatch, after):
    checkpoint.save(url, 1, state_of(1))
    fs, left = paths.get_file_system(paths.folder(url)), [after]
    whole = fs.put_file

    def killed(*given, **named):
        if not left[0]:
            raise KeyboardInterrupt
        left[0] -= 1
        return whole(*given, **named)

    with monkeypatch.context() as patch:
        patch.setattr(fs, "put_file", killed)
        with pytest.raises(KeyboardInterrupt):
            checkpoint.save(url, 2, state_of(2))
    assert step_folders.steps(url) == [1]
    assert checkpoint.restore(url, state_of(0)).step == 1
    checkpoint.save(url, 2, state_of(2))
    assert names(url) == ["1", "2"]
    # What is lost after that was a checkpoint, and is not forgotten.
    paths.unlink(paths.folder(url) / "2" / manifest.MANIFEST)
    restored = checkpoint.restore(url, state_of(0))
    assert (restored.step, "its save was interrupted" in restored.refused[0]) == (1, True)


def test_a_kill_while_an_old_step_is_removed_leaves_nothing_behind(url, monkeypatch):
    checkpoint.save(url, 1, state_of(1))
    with monkeypatch.context() as patch:
        patch.setattr(paths, "remove", lambda folder: (_ for _ in ()).throw(KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            checkpoint.save(url, 2, state_of(2), keep=1)
    assert step_folders.steps(url) == [2]
    checkpoint.save(url, 3, state_of(3), keep=1)
    assert names(url) == ["3"]


def test_an_object_store_that_fails_is_reported_and_the_older_step_stays(url, monkeypatch):
    def failing(*given, **named):
        raise LookupError("quota exceeded")  # a package of a store has errors of its own

    checkpoint.save(url, 1, state_of(1))
    with monkeypatch.context() as patch:
        patch.setattr(paths.get_file_system(paths.folder(url)), "put_file", failing)
        given_up_at_once = retries.SECONDS.set(0.0)
        with pytest.raises(OSError, match="step 2 was not saved in .*quota exceeded"):
            checkpoint.save(url, 2, state_of(2))
        retries.SECONDS.reset(given_up_at_once)
    assert checkpoint.restore(url, state_of(0)).step == 1


def test_an_object_store_that_fails_for_a_while_loses_no_step(monkeypatch, capsys):
    """Each kind of request fails once, while a step is saved and while it is restored."""
    url = f"memory://bucket/{next(COUNT)}"
    fs, failed = paths.get_file_system(paths.folder(url)), []
    checkpoint.save(url, 1, state_of(1))

    def failing_once(name):
        whole = getattr(fs, name)

        def request(*given, **named):
            if name not in failed:
                failed.append(name)
                raise RuntimeError("503 Slow Down")
            return whole(*given, **named)

        monkeypatch.setattr(fs, name, request)

    monkeypatch.setattr(retries, "FIRST_PAUSE_SECONDS", 0.01)
    names = ("put_file", "get_file", "pipe_file", "cat_file", "find")
    for name in names:
        failing_once(name)
    checkpoint.save(url, 2, state_of(2))
    assert checkpoint.restore(url, state_of(0)).step == 2
    assert sorted(failed) == sorted(names)
    assert "503 Slow Down; trying again for up to 300 s" in capsys.readouterr().err


@pytest.mark.medium
def test_an_object_store_that_fails_hides_nothing(monkeypatch):
    kind, errors = fsspec.get_filesystem_class("gs"), []
    whole = kind._info

    async def failing(*given, **named):
        if errors:
            raise errors.pop()
        return await whole(*given, **named)

    monkeypatch.setattr(kind, "_info", failing)
    monkeypatch.setattr(retries, "FIRST_PAUSE_SECONDS", 0.01)
    with object_stores.serving("gs"):
        folder = paths.folder(object_stores.fresh("gs"))
        record = {"config": "mine.py", "source": "", "keywords": {}}
        paths.write(folder / run_folder.RECORD, json.dumps(record))
        for look, expected in (
            (lambda: paths.is_folder(folder), True),
            (lambda: paths.exists(folder / run_folder.RECORD), True),
            (lambda: paths.exists(folder / "none"), False),
            (lambda: run_folder.read_record(folder)["config"], "mine.py"),
        ):
            errors.append(OSError("503 Slow Down"))
            assert look() == expected
            assert not errors


def test_an_object_store_that_fails_does_not_block_a_restarted_job(monkeypatch):
    def failing(*given, **named):
        raise OSError("503 Slow Down")

    url = f"memory://bucket/{next(COUNT)}"
    monkeypatch.setattr(type(paths.get_file_system(paths.folder(url))), "exists", failing)
    with pytest.raises(Refused, match="503 Slow Down"):
        paths.folder(url)
    monkeypatch.setenv(protocol.RESTARTS, "1")
    assert str(paths.folder(url)) == url


@pytest.mark.slow
def test_one_of_two_concurrent_creators_fails_on_any_object_store():
    """SeaweedFS does not name the condition that failed."""
    traffic, condition = object_stores.Traffic(), b"<Condition>If-None-Match</Condition>"
    traffic.answer = lambda body: body.replace(condition, b" " * len(condition))
    given_up_at_once = retries.SECONDS.set(0.0)
    with object_stores.serving("s3", traffic):
        file = paths.folder(object_stores.fresh("s3")) / "a"
        assert [paths.create(file, text) for text in "12"] == [True, False]
        assert paths.read(file) == b"1"
    retries.SECONDS.reset(given_up_at_once)


@pytest.fixture
def quick(monkeypatch):
    """A lease that is looked at often, and soon stale."""
    for name, seconds in (("RENEW", 0.05), ("STALE", 0.4), ("SETTLE", 0.1)):
        monkeypatch.setattr(lease, f"{name}_SECONDS", seconds)


def locks(url, messages):
    return lease.hold_lease(paths.folder(url), log=messages.append)


def test_a_second_writer_is_rejected_and_told_who_the_first_is(url, quick, monkeypatch):
    monkeypatch.setattr(lease, "STALE_SECONDS", 60)  # A busy machine may delay a renewal.
    messages = []
    with locks(url, messages) as check:
        with (
            pytest.raises(ValueError, match=f"written to by process {os.getpid()} on"),
            locks(url, messages),
        ):
            pass
        check()
    assert names(url) == []
    with locks(url, messages) as check:
        check()
    assert len(messages) == 1


@pytest.mark.parametrize("folder", ["file://{}", "memory:/{}"])
def test_two_concurrent_writers_of_a_file_both_succeed(tmp_path, folder):
    file = paths.folder(folder.format(tmp_path)) / "lock"
    paths.make(file.parent)
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        written = [pool.submit(paths.write, file, str(number) * 1000) for number in range(400)]
        assert [each.result() for each in written] == [None] * 400
    assert len({*paths.read(file)[:1000].decode()}) <= 3
    assert [path.name for path in paths.children(file.parent)] == ["lock"]


@pytest.mark.parametrize("gone", [True, False])
def test_a_lock_is_taken_over_when_its_writer_is_gone_or_silent(url, quick, gone, monkeypatch):
    if sys.platform != "linux":
        monkeypatch.setattr(lease, "_identify_machine", lambda: "this one")
    messages, folder = [], paths.folder(url)
    folder.mkdir(parents=True, exist_ok=True)
    number = subprocess.Popen(["true"])
    number.wait()
    other = {"who": "the other", "token": "x", "pid": number.pid}
    other["machine"] = lease._identify_machine() if gone else "another"
    (folder / "lock").write_text(json.dumps(other))
    with locks(url, messages) as check:
        check()
    assert len(messages) == (0 if gone else 1)  # it says so before it waits


def test_a_writer_whose_lock_was_taken_over_commits_nothing(url, monkeypatch):
    # The owner is silent, as it is before any real takeover.
    monkeypatch.setattr(lease, "RENEW_SECONDS", 3600)
    state, folder = state_of(1), paths.folder(url)
    with locks(url, []) as check, open_saver(url, keep=2, assert_lock_held=check) as saver:
        saver.save(1, state)
        saver.wait()
        paths.write(folder / "lock", json.dumps({"who": "the other", "token": "x"}))
        # The other one is in the middle of a save of its own.
        (folder / "saving").write_text("5")
        paths.make(folder / "5")
        (folder / "5" / "half").write_text("")
        saver.save(2, state)
        with pytest.raises(OSError, match="taken over by the other: this run stops"):
            saver.wait()
    assert step_folders.steps(url) == [1]
    assert (folder / "saving").read_text() == "5"
    assert (folder / "5" / "half").exists()
    assert json.loads((folder / "lock").read_text())["token"] == "x"


@pytest.mark.slow
@pytest.mark.parametrize("url", ["s3", "gs"], indirect=True)
def test_a_delayed_renewal_does_not_overwrite_the_lock_of_a_new_owner(url, quick):
    folder = paths.folder(url)
    taken_over = threading.Event()

    def take_over_between_read_and_write():
        if threading.current_thread().name == "lease" and not taken_over.is_set():
            paths.write(folder / "lock", json.dumps({"who": "the other", "token": "x"}))
            taken_over.set()
        return "step", 0

    with lease.hold_lease(folder, get_progress=take_over_between_read_and_write):
        assert taken_over.wait(60)
    assert lease.read_lease(folder).get("token") == "x"


@pytest.mark.slow
@pytest.mark.parametrize("url", ["s3"], indirect=True)
@pytest.mark.parametrize("has_conditional_writes", [True, False])
def test_a_lock_is_renewed_with_or_without_conditional_writes(
    url, quick, monkeypatch, has_conditional_writes
):
    folder = paths.folder(url)
    fs = paths.get_file_system(folder)
    pipe_file = fs.pipe_file
    renewals = queue.SimpleQueue()

    def upload(path, data, **options):
        if "IfMatch" in options and not has_conditional_writes:
            raise OSError("NotImplemented")
        pipe_file(path, data, **options)
        if json.loads(data)["beat"]:
            renewals.put("IfMatch" in options)

    monkeypatch.setattr(fs, "pipe_file", upload)
    with lease.hold_lease(folder):
        assert [renewals.get(timeout=60) for _ in range(2)] == [has_conditional_writes] * 2


@pytest.mark.slow
@pytest.mark.parametrize("url", ["gs"], indirect=True)
def test_a_lock_in_gcs_is_still_renewed_after_a_late_write_of_its_owner(url, quick):
    folder = paths.folder(url)
    seen_beats = queue.SimpleQueue()
    late_writes = [True]

    def write_between_read_and_write():
        if threading.current_thread().name == "lease":
            seen_beats.put(lease.read_lease(folder)["beat"])
            if late_writes and late_writes.pop():
                paths.write(folder / "lock", paths.read(folder / "lock"))
        return "step", 0

    with lease.hold_lease(folder, get_progress=write_between_read_and_write):
        assert [seen_beats.get(timeout=60) for _ in range(4)] == [0, 0, 2, 3]


@pytest.mark.slow
def test_a_run_behind_a_url_resumes_and_equals_a_local_run(url, tmp_path, capsys, quick):
    config = runs.small(tmp_path)

    def train(where, *arguments):
        code = main.main(["train", config, "--workdir", str(where), *arguments])
        return code, *capsys.readouterr()

    with pytest.MonkeyPatch.context() as patch:
        calls = itertools.count()
        real = checkpoint.write

        def killed(*given, **named):
            if next(calls) == 3:
                raise KeyboardInterrupt
            real(*given, **named)

        patch.setattr(checkpoint, "write", killed)
        assert train(url)[0] == 130
    code, out, err = train(url)
    assert code == 0, err
    assert f"resuming: step 21 of 40, 4 workers on 4 x cpu, in {url}" in out
    assert train(tmp_path / "disk")[0] == 0
    folder = paths.folder(url)
    remote = metric_records.read_metrics(folder)
    local = metric_records.read_metrics(tmp_path / "disk")
    measured = dict.fromkeys(metric_records.MEASURED, 0)
    assert [line | measured for line in remote] == [line | measured for line in local]
    assert names(url) == [
        "checkpoints",
        "config.py.txt",
        "experiment.json",
        "metrics.jsonl",
        "model",
        "run.png",
    ]
    assert names(f"{url}/checkpoints") == ["35", "40"]
    assert "already complete: step 40 of 40" in train(url)[1]
    assert main.main(["eval", url]) == 0
    assert "step                    40 of 40" in capsys.readouterr().out
    code, out, err = train(tmp_path / "more", "--steps", "41", "--init-from", url)
    assert code == 0, err
    assert f"from step 40 of {url}, 4 workers: copied the whole state" in out
    file = folder / "checkpoints" / "40" / "about" / "metadata"
    file.write_bytes(file.read_bytes()[:-1])
    code, out, _ = train(url)
    assert "step 40 refused: about/metadata has" in out
    assert "resuming: step 35 of 40" in out
    assert names(f"{url}/checkpoints") == ["35", "40", "40.refused-1"]
    assert "already complete: step 40 of 40" in train(url)[1]
    (folder / "experiment.json").write_text("{}")
    code, _, err = train(url)
    assert (code, "was not written by jaxdist" in err) == (2, True)


def test_local_only_features_reject_a_url(capsys):
    for arguments, message in (
        (
            ["doctor", "--workdir", "memory://a/b"],
            "only train, status, eval, predict, export, compare, watch and check take a URL",
        ),
        (["watch", "s3x://runs"], "write a path, or gs://"),
        (["compare", "runs", "s3x://runs"], "write a path, or gs://"),
        (["status", "memory://a/b"], "holds no status"),
    ):
        assert main.main(arguments) == 2
        assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.processes
def test_a_second_run_is_rejected_and_after_a_kill_the_next_resumes_at_once(tmp_path):
    config, folder = runs.small(tmp_path), tmp_path / "run"
    arguments = ["train", config, "--slow", "1.0", "--workdir", f"file://{folder}"]
    first = runs.start(*arguments)
    try:
        saved = folder / "checkpoints" / "7" / "manifest.json"
        runs.until(saved.exists)
        code, _, err = runs.ended(runs.start(*arguments))
        assert code == 2, err
        assert f"is being written to by process {first.pid} on" in err
    finally:
        first.kill()
        first.communicate()
    step = step_folders.steps(f"file://{folder}/checkpoints")[-1]
    code, out, err = runs.ended(runs.start(*arguments))
    assert code == 0, err
    assert f"resuming: step {step} of 40" in out
    assert "waiting up to" not in out
    assert [line["step"] for line in runs.lines(folder)] == list(range(1, 41))
