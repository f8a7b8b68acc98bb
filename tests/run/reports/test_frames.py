"""Results as pandas frames, and `jd.compare`, which gives in Python what the command gives."""

import csv
import dataclasses
import itertools
import math
import runpy
import signal
import subprocess
import sys
import tarfile

import numpy as np
import optax
import pytest
import runs
from matplotlib.figure import Figure
from support.recorded_runs import run, save

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.reports import frames, sample
from jaxdist.run.sweeps import sweep as sweeps
from jaxdist.run.sweeps.script import Sweep

STORED = runs.ROOT / "tests" / "releases" / "stored"
MODEL = {"sizes": [8, 4], "is_deep": False}


@pytest.fixture
def sweep(tmp_path, monkeypatch):
    """Two rates with three seeds, in the working directory."""
    monkeypatch.chdir(tmp_path)
    for rate, seed in itertools.product((0.1, 0.2), range(3)):
        stored = run(rate, seed=seed, model=MODEL)
        save(tmp_path / "sweep" / f"rate={rate},seed={seed}", stored)
    return tmp_path / "sweep"


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
def test_frames_tell_a_stopped_run_from_one_that_ended_early_and_have_defaults(tmp_path):
    def experiment(*, rate=0.1, decay=0.0, stop=None, callbacks=()):
        task = jd.tasks.Task(
            init=lambda key: np.ones((), np.float32),
            loss_fn=lambda weight, batch, key: ((weight * batch).mean() + decay * weight**2, {}),
            stream=jd.data.from_iterable([np.ones(1, np.float32)] * 4, workers=1),
        )
        algorithm = jd.all_reduce(optax.sgd(rate))
        options = {"evaluate_every": 2, "stop": stop, "callbacks": callbacks, "writers": ()}
        return jd.Experiment(algorithm=algorithm, task=task, steps=4, workers=1, **options)

    interrupt = jd.Callback(lambda model, step: signal.raise_signal(signal.SIGINT), every=2)
    with pytest.warns(jd.ResultWarning, match="was stopped after step 2 of 4"):
        jd.train(experiment(callbacks=[interrupt]), tmp_path / "stopped", verbose=False)
    jd.train(
        experiment(stop=lambda history, better: bool(history)), tmp_path / "early", verbose=False
    )
    comparison = jd.compare(tmp_path / "stopped", tmp_path / "early", verbose=False)
    assert comparison.results[["step", "finished"]].values.tolist() == [[2, False], [2, True]]
    assert comparison.table["finished"].sum() == 1
    (note,) = (note for note in comparison.notes if note.startswith("not finished"))
    assert note.endswith("stopped (interrupted at step 2)")

    sweep = jd.sweep(experiment, tmp_path / "sweep", values={"rate": [0.1, 0.2]}, verbose=False)
    assert sweep.results[["decay", "finished"]].values.tolist() == [[0.0, True]] * 2


def test_a_folder_of_runs_and_sweeps_gives_all_and_none_is_a_group(sweep):
    save(sweep.parent / "clipped", run(clip=0.5))
    save(sweep.parent / "baseline", run(clip=None))
    (sweep.parent / "notes.txt").touch()
    results = jd.load_results(sweep.parent)
    assert len(results) == 8
    assert results.groupby("clip").size().to_dict() == {0.5: 1, "None": 1}


def test_a_history_has_every_step_with_the_options_and_the_seed(sweep, monkeypatch):
    monkeypatch.setattr(sample, "MOST", 8)
    monkeypatch.setattr(frames, "BLOCK_RECORDS", 7)
    history = jd.load_history(sweep)
    assert [*history] == [
        *("run", "rate", "model.sizes", "model.is_deep", "seed"),
        *("step", "loss", "bytes_sent", "seconds", "test/accuracy"),
    ]
    assert history["step"].tolist() == [*range(1, 41)] * 6
    assert history["step"].dtype == history["seed"].dtype == "int64"
    assert history["test/accuracy"].count() == 4 * 6
    row = history.query("rate == 0.2 and seed == 2 and step == 20").iloc[0]
    assert (row["run"], row["model.sizes"]) == ("rate=0.2,seed=2", (8, 4))
    assert (row["loss"], row["test/accuracy"]) == pytest.approx((2.05, 0.42))


def test_results_have_the_last_values_and_none_of_a_diverged_run(sweep):
    diverged = run(0.3, steps=15)
    diverged.record["diverged"] = "step 16"
    save(sweep / "rate=0.3,seed=0", diverged)
    results = jd.load_results(sweep)
    means = results.groupby("rate")["test/accuracy"].mean().tolist()
    assert means == pytest.approx([0.41, 0.81, math.nan], nan_ok=True)
    assert results["diverged"].tolist() == [False] * 6 + [True]
    assert results["step"].tolist() == [40] * 6 + [15]
    assert results["folder"][0] == str(sweep / "rate=0.1,seed=0")


def test_an_option_and_a_metric_of_one_name_are_both_kept(tmp_path):
    stored = run(loss="huber", learning_rate=0.5)
    stored.lines[-1]["learning_rate"] = 0.25
    save(tmp_path / "a", stored)
    for frame in (jd.load_results(tmp_path / "a"), jd.load_history(tmp_path / "a")):
        last = frame.iloc[-1]
        assert (last["option.loss"], last["loss"]) == ("huber", 1 / 40)
        assert (last["learning_rate"], last["metric.learning_rate"]) == (0.5, 0.25)


def test_a_run_without_metrics_is_named(sweep):
    save(sweep / "rate=0.3,seed=0", run(0.3, steps=0))
    with pytest.warns(jd.ResultWarning, match="rate=0.3,seed=0 has no metrics yet"):
        assert len(jd.load_results(sweep)) == 6


def test_the_frames_of_a_sweep_have_only_its_own_runs(sweep):
    result = Sweep(sweep, ("rate=0.1,seed=0", "rate=0.1,seed=1", "rate=0.5,seed=0"), False, "")
    assert result.results[["rate", "seed"]].values.tolist() == [[0.1, 0], [0.1, 1]]
    assert len(result.history) == 80
    assert result.summary[["rate", "seeds"]].values.tolist() == [[0.1, (0, 1)]]
    assert Sweep(sweep, ("rate=0.5,seed=0",), False, "")._repr_png_() is None


@pytest.mark.slow
def test_an_outcome_has_the_history_of_its_own_steps(tmp_path):
    experiment = runpy.run_path(runs.small(tmp_path))["experiment"](steps=2, seed=3)
    outcome = jd.train(experiment, tmp_path / "run", verbose=False)
    history = outcome.history
    assert [*history][:6] == ["run", "algorithm", "steps", "workers", "seed", "step"]
    assert history["seed"].tolist() == [3, 3]
    assert history["loss"].tolist() == [line["loss"] for line in runs.lines(tmp_path / "run")]
    jd.train(dataclasses.replace(experiment, steps=3), tmp_path / "run", verbose=False)
    assert outcome.history["step"].tolist() == [1, 2]


def test_the_settings_of_a_script_are_columns_where_the_runs_differ(tmp_path):
    for parts in (1, 2):
        stored = run(data=f"digest {parts}", execution={"accumulate": parts, "finite": True})
        stored.record["config"] = ""
        save(tmp_path / f"decay=0.{parts}", stored)
    results = jd.load_results(tmp_path)
    assert [*results][:5] == ["run", "rate", "execution.accumulate", "decay", "seed"]
    assert results["decay"].tolist() == [0.1, 0.2]


@pytest.mark.parametrize("archive", ["357d14c/sweep.tar.gz", "031aeef/runs.tar.xz"])
def test_the_sweep_of_an_earlier_release_opens(archive, tmp_path):
    with tarfile.open(STORED / archive) as file:
        members = [x for x in file if x.name.startswith("sweep/") and x.name.count("/") < 3]
        file.extractall(tmp_path, members, filter="data")
    table = jd.compare(tmp_path / "sweep").table.sort_values("learning_rate")
    assert table[["learning_rate", "seeds"]].values.tolist() == [[0.01, (0, 1)], [0.02, (0, 1)]]
    assert jd.load_history(tmp_path / "sweep").groupby(["learning_rate", "seed"]).ngroups == 4


def test_a_url_is_read_as_a_folder_is(sweep):
    assert jd.load_history(f"file://{sweep}").equals(jd.load_history(sweep))


@pytest.mark.parametrize(
    ("given", "message"),
    [((), "no run"), ((3,), "3 is not a run"), (("none",), "none is not a run")],
)
@pytest.mark.parametrize("function", [jd.load_history, jd.load_results, jd.compare])
def test_what_is_not_a_run_is_rejected(function, given, message):
    with pytest.raises(jd.Refused, match=message):
        function(*given)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_only_frames_need_pandas(sweep):
    program = (
        "import sys; sys.modules['pandas'] = None; import jaxdist as jd\n"
        "comparison = jd.compare('sweep', to='table.tex'); print(comparison)\n"
        "print('matplotlib' in sys.modules); comparison.figure; comparison.table"
    )
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, env=runs.environment(), capture_output=True, text=True)
    assert done.stdout.splitlines()[-1] == "False"
    assert done.stderr.splitlines()[-1].endswith("run pip install 'jaxdist[pandas]'")


def test_without_pandas_the_error_names_the_extra(sweep, monkeypatch):
    monkeypatch.setitem(sys.modules, "pandas", None)
    comparison = jd.compare(sweep)
    for read in (lambda: comparison.table, lambda: jd.load_history(sweep)):
        with pytest.raises(jd.Refused, match=r"pip install 'jaxdist\[pandas\]'$"):
            read()


def test_the_table_has_a_row_for_each_setting_and_nothing_is_written(sweep, tmp_path):
    comparison = jd.compare(sweep)
    best, other = comparison.table.to_dict("records")
    assert (best["rate"], other["rate"], best["seeds"], best["runs"]) == (0.2, 0.1, (0, 1, 2), 3)
    assert (best["test/accuracy"], best["test/accuracy (std)"]) == pytest.approx((0.81, 0.01))
    assert (best["step"], best["bytes_sent"]) == (40, 4000)
    assert comparison.results.equals(jd.load_results(sweep))
    assert comparison.history.equals(jd.load_history(sweep))
    assert [*tmp_path.iterdir()] == [sweep]


@pytest.mark.medium
def test_python_and_the_command_give_the_same_text_and_files(sweep, tmp_path, capsys):
    words = "--target test/accuracy=0.4 --network ethernet_1g --against network --name rate=lr"
    files = "--to a/f.pdf --to a/t.tex --workdir a"
    assert main.main(["compare", "sweep", *words.split(), *files.split()]) == 0
    printed = capsys.readouterr().out
    comparison = jd.compare(
        "sweep",
        target="test/accuracy=0.4",
        network="ethernet_1g",
        against="network",
        name={"rate": "lr"},
        to=["b/f.pdf", "b/t.tex"],
        workdir="b",
    )
    assert printed.startswith(f"{comparison}\n")
    first, second = ({x.name: x.read_bytes() for x in (tmp_path / y).iterdir()} for y in "ab")
    assert first == second
    assert {"report.html", "f.pdf"} <= first.keys()
    with (tmp_path / "a" / "report.csv").open() as file:
        seconds = [float(row["network s to 0.4"]) for row in csv.DictReader(file)]
    assert comparison.table["network s to 0.4"].tolist() == pytest.approx(seconds)


@pytest.mark.medium
def test_the_figures_can_be_changed_and_saved_for_a_publisher(sweep, tmp_path):
    comparison = jd.compare(sweep)
    assert [*comparison.figures] == ["loss", "test/accuracy"]
    assert isinstance(comparison.figure, Figure)
    comparison.figure.axes[0].set_title("Mine")
    comparison.save("paper/figure.svg")
    assert "Mine" in (tmp_path / "paper" / "figure.svg").read_text()
    comparison.figures["loss"].savefig("loss.pdf")
    assert b"/Type3" not in (tmp_path / "loss.pdf").read_bytes()
    with pytest.raises(jd.Refused, match="expected a figure"):
        comparison.save("figure.docx")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"metric": "accuracy"}, "metric='accuracy': no run has it"),
        ({"against": "network"}, "write network='ethernet_1g'"),
        ({"ylim": (1, 0.5)}, r"^ylim=\(1, 0.5\): .* write ylim=\(0.9, 1\)"),
        ({"name": {"mine": "Ours"}}, "write name={'0.2': 'Ours'}"),
        ({"width": 85}, "write width=5.5"),
        ({"width": "wide"}, "write width=5.5"),
        ({"target": 0.9}, 'write target="test/accuracy=0.95"'),
        ({"to": "gs://bucket/a.pdf"}, "expected a local path"),
    ],
)
def test_a_mistake_in_python_names_the_keyword(sweep, options, message):
    with pytest.raises(jd.Refused, match=message):
        jd.compare(sweep, **options)


def test_notes_are_logged_and_kept(sweep):
    save(sweep / "rate=0.1,seed=3", run(seed=3, steps=20, model=MODEL))
    lines = []
    comparison = jd.compare(sweep, metric="loss", log=lines.append)
    assert lines == comparison.notes
    assert "its runs end at steps 20 to 40" in lines[0]


def test_an_interrupted_config_gives_no_comparison(sweep, tmp_path, monkeypatch):
    monkeypatch.setattr(sweeps, "run_all", lambda *arguments, log: False)
    with pytest.raises(KeyboardInterrupt):
        jd.compare(sweep, runs.small(tmp_path), verbose=False)


@pytest.mark.slow
def test_a_config_is_trained_before_it_is_compared(sweep, tmp_path):
    comparison = jd.compare([sweep, runs.small(tmp_path)], verbose=False)
    assert comparison.results["folder"].tolist()[-1] == "runs/small"


def test_rows_of_results_name_their_runs(sweep):
    results = jd.load_results(sweep)
    assert jd.compare(results.query("rate > 0.1")).results["rate"].tolist() == [0.2] * 3
    assert len(jd.compare(results.iloc[0]).results) == 1
    with pytest.raises(jd.Refused, match="has no column folder"):
        jd.compare(jd.compare(sweep).table)


def test_a_dict_of_labels_is_rejected_with_the_way_to_label_runs(sweep):
    with pytest.raises(jd.Refused, match="the runs are a dict.*name="):
        jd.compare({"Ours": sweep})
