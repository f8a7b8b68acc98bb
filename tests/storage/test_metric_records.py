"""What a run recorded, read back from a file that was cut, damaged or torn: nothing is lost in silence."""

import json
import tracemalloc

import pytest
import runs

from jaxdist.checkpoint import checkpoint, step_folders
from jaxdist.cli import main
from jaxdist.run.reports import tail_metrics
from jaxdist.run.reports.sample import read_sample, sampled
from jaxdist.storage import metric_records
from jaxdist.storage.metric_records import Sums
from jaxdist.storage.truncated_metrics import truncate_metrics

LINE = {"loss": 0.5, "bytes_sent": 0, "seconds": 0.1}


def shell(capsys, *arguments):
    code = main.main([str(a) for a in arguments])
    printed = capsys.readouterr()
    return code, printed.out, printed.err


def written(folder, *steps):
    """A file of metrics with these steps."""
    file = folder / "metrics.jsonl"
    file.write_text(
        "".join(json.dumps({"step": s, **LINE, "bytes_sent": 8 * s}) + "\n" for s in steps)
    )
    return file


@pytest.fixture
def stopped(tmp_path, monkeypatch, capsys):
    """A run of 40 steps that was killed at step 21, which is saved; its command and its folder."""
    config, folder = runs.small(tmp_path), tmp_path / "run"
    command = ("train", config, "--workdir", folder)
    write = checkpoint.write

    def killed(directory, step, *given, **named):
        if step == 28:
            raise KeyboardInterrupt
        write(directory, step, *given, **named)

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "write", killed)
        assert shell(capsys, *command)[0] == 130
    assert step_folders.steps(folder / "checkpoints") == [14, 21]
    return command, folder


@pytest.mark.slow
def test_sums_are_those_of_all_steps_though_records_are_lost_and_each_hole_is_reported(
    stopped, capsys
):
    command, folder = stopped
    file = folder / "metrics.jsonl"
    file.write_bytes(b"".join(file.read_bytes().splitlines(keepends=True)[:10]))
    code, out, err = shell(capsys, *command)
    assert code == 0, err
    assert "lacks 11 of the steps up to 21: 11 to 21; they are not repeated" in out
    assert [line["step"] for line in runs.lines(folder)] == [*range(1, 11), *range(22, 41)]
    # Each worker sends four float32 numbers to two neighbors a step.
    assert [line["bytes_sent"] for line in runs.lines(folder)[10:]] == [
        32 * step for step in range(22, 41)
    ]
    assert "bytes sent per worker   1,280" in out
    seconds = [line["seconds"] for line in runs.lines(folder)]
    assert seconds == sorted(seconds)
    # It is said again as long as it is so.
    code, out, _ = shell(capsys, *command)
    assert "already complete" in out
    assert "lacks 11 of the steps up to 40: 11 to 21" in out
    assert "bytes sent per worker   1,280" in out


@pytest.mark.medium
def test_without_its_metrics_a_run_resumes_with_its_sums(stopped, capsys):
    command, folder = stopped
    (folder / "metrics.jsonl").unlink()
    code, out, _ = shell(capsys, *command)
    assert code == 0
    assert "lacks 21 of the steps up to 21: 1 to 21" in out
    assert runs.lines(folder)[0]["bytes_sent"] == 32 * 22


@pytest.mark.medium
def test_a_checkpoint_that_was_given_another_number_is_not_continued_from(stopped, capsys):
    command, folder = stopped
    (folder / "checkpoints" / "21").rename(folder / "checkpoints" / "35")
    before = (folder / "metrics.jsonl").read_bytes()
    code, _, err = shell(capsys, *command)
    assert code == 2
    assert "checkpoints/35 holds the state of step 21" in err
    assert (folder / "metrics.jsonl").read_bytes() == before


@pytest.mark.slow
def test_damaged_records_stop_no_run_and_no_comparison(stopped, tmp_path, capsys):
    command, folder = stopped
    file = folder / "metrics.jsonl"
    texts = file.read_bytes().splitlines(keepends=True)
    for number, damaged in (
        (3, texts[2].replace(b"loss", b"lo\xffs")),
        (5, b"{}\n"),
        (6, b"\0" * 30 + b"\n"),
        (8, b"[" * 100_000 + b"\n"),
        (9, texts[8].replace(b'"step": 9', b'"step": "9"')),
        (11, texts[10][:-9] + b"\n"),
    ):
        texts[number - 1] = damaged
    file.write_bytes(b"".join(texts) + b'{"step": ')
    before = file.read_bytes()
    other = tmp_path / "other"
    assert shell(capsys, *command[:3], other)[0] == 0
    code, out, err = shell(capsys, "compare", folder, other, "--workdir", tmp_path)
    assert code == 0, err
    assert f"6 of {len(texts)} lines are damaged and skipped (line 3, 5 to 6, 8 to 9, 11)" in err
    code, out, err = shell(capsys, *command)
    assert code == 0, err
    assert "6 of" in out
    assert "the file as it was is kept as metrics.jsonl.damaged-1" in out
    assert (folder / "metrics.jsonl.damaged-1").read_bytes() == before
    assert "lacks 6 of the steps up to 21: 3, 5 to 6, 8 to 9, 11;" in out
    kept = [step for step in range(1, 41) if step not in (3, 5, 6, 8, 9, 11)]
    assert [line["step"] for line in runs.lines(folder)] == kept
    assert runs.recorded(folder)[-1] == runs.recorded(other)[-1]
    assert shell(capsys, "eval", folder)[0] == 0


@pytest.mark.medium
def test_a_kill_before_the_first_checkpoint_says_what_is_done_again(tmp_path, monkeypatch, capsys):
    config, folder = runs.small(tmp_path), tmp_path / "run"
    command = ("train", config, "--workdir", folder, "--steps", "9")

    def killed(*given, **named):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "write", killed)
        assert shell(capsys, *command)[0] == 130
    code, out, _ = shell(capsys, *command)
    assert code == 0
    assert "steps 1 to 9 were recorded but not saved: they are repeated" in out
    assert "fresh run: step 0 of 9" in out
    assert [line["bytes_sent"] for line in runs.lines(folder)] == [32 * t for t in range(1, 10)]


@pytest.mark.medium
def test_a_killed_and_resumed_run_has_the_same_sums(stopped, tmp_path, capsys):
    command, folder = stopped
    assert shell(capsys, *command)[0] == 0
    assert shell(capsys, *command[:3], tmp_path / "whole")[0] == 0
    assert runs.recorded(folder) == runs.recorded(tmp_path / "whole")


def test_a_checkpoint_that_remembers_no_sums_takes_those_of_the_records(tmp_path):
    written(tmp_path, *range(3, 20))
    assert metric_records.read_sums({}, tmp_path, 15) == Sums(began=2, bytes_sent=120, seconds=0.1)
    assert metric_records.read_sums({}, tmp_path, 2) == Sums(began=2)
    assert metric_records.read_sums(Sums(1, 2, 3.0).as_extra(), tmp_path, 15) == Sums(1, 2, 3.0)


def test_a_whole_file_is_left_as_it_is(tmp_path):
    file, messages = written(tmp_path, 1, 2, 3), []
    before = file.stat().st_mtime_ns, file.read_bytes()
    truncate_metrics(tmp_path, 3, 0, log=messages.append)
    assert (file.stat().st_mtime_ns, file.read_bytes()) == before
    assert messages == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "read",
    [
        lambda folder: truncate_metrics(folder, 39_990, 0, log=list),
        read_sample,
        lambda folder: tail_metrics.follow(folder)(),
    ],
    ids=["restart", "compare", "watch"],
)
def test_the_metrics_of_a_long_run_are_read_in_the_memory_of_a_short_one(tmp_path, read):
    peaks = []
    for steps in (20_000, 40_000):
        written(tmp_path, *range(1, steps + 1))
        tracemalloc.start()
        read(tmp_path)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.1 * peaks[0] + 100_000
    assert peaks[1] < 10_000_000


@pytest.mark.medium
@pytest.mark.parametrize("target", [None, metric_records.Target("loss", 0.5)])
def test_a_sample_of_a_file_is_that_of_all_its_records(tmp_path, target):
    written(tmp_path, *range(1, 20_003))
    expected = sampled(metric_records.read_metrics(tmp_path), target=target)
    assert read_sample(tmp_path, target=target) == expected == tail_metrics.follow(tmp_path)()
    assert [expected[0]["step"], expected[-1]["step"]] == [1, 20_002]


def test_a_restart_removes_the_records_behind_its_checkpoint_and_parses_no_others(tmp_path):
    file, messages = written(tmp_path, *range(1, 101)), []
    text = file.read_bytes().replace(b"0.5", b"0,5", 1)  # which only a parser can see
    file.write_bytes(text + b'{"step": 101')
    truncate_metrics(tmp_path, 90, 0, log=messages.append)
    assert file.read_bytes() == b"".join(text.splitlines(keepends=True)[:90])
    assert messages == ["steps 91 to 100 were recorded but not saved: they are repeated"]

    truncate_metrics(tmp_path, 80, 0, log=messages.append, skips=True)
    assert messages[-1].endswith("they are repeated, unless the other sites are ahead")


@pytest.mark.parametrize("damage", [b"\0" * 40 + b"\n", b"{}\n", b""])
@pytest.mark.parametrize("place", [0, 49, 94])
def test_a_restart_finds_a_damaged_record_wherever_it_is(tmp_path, damage, place):
    file, messages = written(tmp_path, *range(1, 101)), []
    lines = file.read_bytes().splitlines(keepends=True)
    lines[place] = damage
    file.write_bytes(b"".join(lines))
    truncate_metrics(tmp_path, 90, 0, log=messages.append)
    kept = [step for step in range(1, 91) if step != place + 1]
    assert [line["step"] for line in metric_records.read_metrics(tmp_path)] == kept
    assert any("1 of 100 lines is damaged" in line for line in messages) == bool(damage)
    assert any(f"lacks 1 of the steps up to 90: {place + 1};" in x for x in messages) == (
        place < 90
    )
    assert (tmp_path / "metrics.jsonl.damaged-1").exists() == bool(damage)
