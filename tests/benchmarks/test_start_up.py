"""The benchmark of a start divides each job by its own baseline, which computes the same loss."""

import runpy

import jax
import numpy as np
import pytest
from flax import nnx

from benchmarks.speed import start_up


def test_each_row_has_the_ratio_of_its_jobs(monkeypatch):
    monkeypatch.setattr(start_up, "run_job", lambda job, blocks, _: len(job) + blocks)
    lines = start_up.measure(blocks=(3, 5), rounds=2).splitlines()
    assert lines[0].endswith("| 36 arrays | 60 arrays |")
    assert lines[2].endswith("| 1.36 (14.0 s) | 1.31 (16.0 s) |")
    for line, row in zip(lines[2:], start_up.ROWS.values(), strict=True):
        assert f"| {(len(row.ours) + 5) / (len(row.baseline) + 5):.2f} (" in line


@pytest.mark.slow
def test_the_baselines_take_the_same_step(standard_promotion):
    with jax.numpy_rank_promotion("allow"):
        program = runpy.run_path(str(start_up.PROGRAM))
        losses = []
        for name in ("start_plain", "start_all_reduce", "start_plain_diloco", "start_diloco"):
            loss = program["JOBS"][name](nnx.Linear(32, 32, rngs=nnx.Rngs(0)))[-1]
            losses.append(loss["loss"] if isinstance(loss, dict) else loss)
    np.testing.assert_allclose(losses, losses[0], rtol=1e-5)
    jobs = {job for row in start_up.ROWS.values() for job in (row.ours, row.baseline)}
    assert jobs <= program["MEASUREMENTS"].keys()
