"""The metrics in a bucket cost uploads in proportion to the run, and every reader sees all of them."""

from unittest import mock

import pytest
from stand_ins import object_stores

from jaxdist.run.reports import tail_metrics
from jaxdist.run.writers.base import Run
from jaxdist.run.writers.jsonl import as_text, jsonl
from jaxdist.storage import appended_files, paths
from jaxdist.storage.metric_records import METRICS, read_metrics
from jaxdist.storage.truncated_metrics import truncate_metrics

RECORD = {"loss": 0.5, "seconds": 1.0}
LINES = [as_text(step, RECORD).encode() for step in range(1, 8)]


@pytest.fixture(
    params=["file", "memory", *(pytest.param(x, marks=pytest.mark.slow) for x in ("s3", "gs"))]
)
def folder(request, tmp_path):
    if request.param in ("file", "memory"):
        yield paths.folder(f"{request.param}://{tmp_path}")
        return
    with object_stores.serving(request.param):
        yield paths.folder(object_stores.fresh(request.param))


def write_and_die(folder):
    appender = appended_files.Appender(folder / METRICS)
    for line in LINES:
        appender.append(line)
    assert appended_files.has_parts(folder / METRICS)


def test_uploads_are_proportional_and_a_follower_sees_every_save(folder):
    follow = tail_metrics.follow(folder)
    run = Run(folder, 0, 50, {}, lambda: None)
    with mock.patch.object(paths, "write", wraps=paths.write) as write, jsonl(run) as writer:
        for step in range(1, 51):
            writer.write(step, RECORD)
            writer.sync()
            assert [record["step"] for record in follow()] == [*range(1, step + 1)]

    content = paths.read(folder / METRICS)
    assert content.count(b"\n") == 50
    assert paths.files_below(folder) == [folder / METRICS]
    assert sum(len(call.args[1]) for call in write.call_args_list) <= 4 * len(content)


def test_a_killed_run_is_read_from_any_offset_and_resumes(folder):
    write_and_die(folder)
    content = b"".join(LINES)
    for start in range(0, len(content) + 50, len(LINES[0]) // 2):
        assert appended_files.read(folder / METRICS, start) == content[start:]
    truncate_metrics(folder, 5, 0, log=print)
    assert appended_files.read(folder / METRICS) == b"".join(LINES[:5])


def test_a_copy_on_a_disk_has_each_record_once_even_after_an_interrupted_merge(tmp_path):
    write_and_die(tmp_path)
    assert len(read_metrics(tmp_path)) == len(LINES)
    (tmp_path / METRICS).write_bytes(b"".join(LINES))
    assert len(read_metrics(tmp_path)) == len(LINES)


def test_a_reader_survives_a_merge_between_its_requests(tmp_path, monkeypatch):
    def merge_and_read(file, **span):
        monkeypatch.undo()
        appended_files.merge(file)
        return paths.read(file, **span)

    write_and_die(tmp_path)
    monkeypatch.setattr(paths, "read", merge_and_read)
    assert len(read_metrics(tmp_path)) == len(LINES)
