"""The comparison of DiLoCo with data parallelism is fair, and trains what `jaxdist train` trains."""

import functools
import math

import pytest
import runs
from support.source_tree import ROOT

from benchmarks.convergence import less_communication as benchmark
from benchmarks.harness import provenance
from jaxdist.cli import main


@pytest.fixture(autouse=True)
def read_the_sources_once(monkeypatch):
    monkeypatch.setattr(provenance, "hash_sources", functools.cache(provenance.hash_sources))


def test_all_four_are_tuned_on_equally_many_settings_and_on_files_of_their_own():
    assert len(benchmark.TRIALS) == 4
    assert len({len({*map(str, trials)}) for trials in benchmark.TRIALS.values()}) == 1
    files = benchmark.corpus().values()
    assert all(files)
    assert len({file for part in files for file in part}) == sum(map(len, files))


def test_the_best_validation_loss_is_compared_with_other_seeds_on_the_test_set(
    tmp_path, monkeypatch
):
    calls = []

    def train(options, *, seed, held_out, evaluations):
        calls.append((seed, held_out))
        is_local = options["algorithm"] == "diloco"
        loss = (abs(options["learning_rate"] - 2) + 1 + seed) * (1 + 0.01 * seed * is_local)
        return benchmark.Curve([1e6 if is_local else 1e8], [loss])

    trials = [(1,), (2,), (3,)]
    monkeypatch.setattr(
        benchmark, "TRIALS", {("muon", x): trials for x in ("all_reduce", "diloco")}
    )
    monkeypatch.setattr(benchmark, "train", train)
    for _ in range(2):  # the second call trains nothing
        text = benchmark.measure(folder=tmp_path, picture=tmp_path / "plot.svg")
    assert calls == 6 * [(0, "validation")] + 2 * [(1, "test"), (2, "test"), (3, "test")]
    assert "| DiLoCo, Muon | 3.1 ± 1.1 | 2.0 ± 1.0 % | 1 | `--learning-rate 2` |" in text
    assert "data parallelism, Muon: 3.00" in (tmp_path / "plot.svg").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
def test_the_loop_of_the_benchmark_has_the_loss_and_the_bytes_of_the_default_run(
    tmp_path, monkeypatch
):
    files = {name: part[:1] for name, part in benchmark.corpus().items()}
    monkeypatch.setattr(benchmark, "corpus", lambda: files)
    options = {"layers": 1, "width": 64, "context": 16, "steps": 8, "test_windows": 8}
    curve = benchmark.train(options, seed=0, held_out="test", evaluations=1)
    words = ["--file", *files["train"], "--held-out", *files["test"], "--workdir", str(tmp_path)]
    config = str(ROOT / "configs" / "language_model.py")
    assert main.main(["train", config, *words, *benchmark.format_flags(options).split()]) == 0
    last = runs.lines(tmp_path)[-1]
    assert curve.sent == [last["bytes_sent"]]
    assert curve.losses == [pytest.approx(math.log(last["test/perplexity"]), rel=1e-3)]
