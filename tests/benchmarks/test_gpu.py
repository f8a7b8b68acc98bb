"""The benchmark of one GPU is rehearsed with a tiny model, and survives a job that fails."""

import json
import math
import os
from unittest import mock

import pytest

from benchmarks.accelerators import gpu
from benchmarks.programs.gpu_jobs import MODELS, Job
from jaxdist.errors import Refused


@pytest.fixture(autouse=True)
def own_environment():
    with mock.patch.dict(os.environ):
        yield


def rehearse(capsys, *groups):
    """The cells of the table, and the results of the jobs."""
    table = gpu.measure(only=groups, tiny=True, parallel=2).splitlines()[2:]
    progress = capsys.readouterr().err
    assert all(line in progress for line in table), "each row is printed as soon as it is known"
    assert "failed" not in str(table), progress
    lines = [line for line in progress.splitlines() if "tokens_per_second" in line]
    results = [json.loads(line[line.index("{") :]) for line in lines]
    return [line.strip("| ").split(" | ") for line in table], results


def assert_is_measured(cells, results, *, jobs):
    assert len(results) == jobs
    for _, rate, _, _, other_rate, ratio in cells:
        expected = float(rate.replace(",", "")) / float(other_rate.replace(",", ""))
        assert float(ratio) == pytest.approx(expected, rel=0.02, abs=0.01)
    for loss in (x["first_loss"] for x in results if "first_loss" in x):
        assert loss == pytest.approx(math.log(MODELS["tiny"].vocabulary), rel=0.02)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("groups", "rows", "jobs"),
    [pytest.param("jax", 3, 2, marks=pytest.mark.essential), ("chats run site private", 4, 6)],
)
def test_the_jobs_of_jax_are_measured(groups, rows, jobs, capsys):
    cells, results = rehearse(capsys, *groups.split())
    assert len(cells) == rows
    assert_is_measured(cells, results, jobs=jobs)


@pytest.mark.slow
@pytest.mark.interop
@pytest.mark.processes
def test_lora_is_compared_with_peft(capsys):
    pytest.importorskip("peft")
    assert_is_measured(*rehearse(capsys, "lora"), jobs=2)


@pytest.mark.processes
def test_a_job_that_fails_among_others_is_repeated_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu, "PROGRAMS", tmp_path)
    (tmp_path / "gpu_by_broken.py").write_text("raise MemoryError")
    (tmp_path / "gpu_by_late.py").write_text(
        "import pathlib\n"
        "mark = pathlib.Path(__file__).with_name('has_failed')\n"
        "if not mark.exists():\n"
        "    mark.touch()\n"
        "    raise MemoryError\n"
        "print('ready', flush=True)\n"
        "input()\n"
        "print('result {\"tokens_per_second\": 5}')\n"
    )
    broken, late = (Job(name, "step", "tiny", 1, 1) for name in ("broken", "late"))
    results = dict(gpu.run_jobs([broken, late], 2))
    assert results == {broken: None, late: {"tokens_per_second": 5}}
    row = gpu.Row("", "job", late, "other", broken)
    assert gpu.format_row(row, results) == "| job | 5 |  | other | failed |  |"


def test_the_flops_of_a_token_are_six_for_each_weight_and_those_of_the_attention():
    weights_without_norms = 1_235_814_400 - 33 * 2048  # Llama 3.2 1B
    attention = 3 * 16 * 2 * 2 * 2048 * 2048 // 2
    assert Job("", "step", "1B", 1, 2048).count_flops() == 6 * weights_without_norms + attention


def test_without_a_gpu_it_is_rejected_with_a_suggested_fix():
    with pytest.raises(Refused, match="only cpu devices.*--tiny"):
        gpu.measure()
    with pytest.raises(Refused, match="--only has lroa.*lora"):
        gpu.measure(only=("lroa",), tiny=True)
