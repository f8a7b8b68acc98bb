"""Runs whose loss is negative and whose metrics have any name and direction, from train to compare."""

import contextlib
import itertools
import json

import matplotlib.axes
import numpy as np
import pytest
import runs
from PIL import Image

from jaxdist.cli import main
from jaxdist.processes import signals
from jaxdist.run.loop import call_sizes
from jaxdist.run.record import run_folder
from jaxdist.run.reports import comparison, plots
from jaxdist.storage import metric_records

# Log densities of a Gaussian: its loss, the negative of them, is below zero where the data are narrow.
DENSITY = '''"""Four workers fit a narrow Gaussian."""

import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd


def experiment(*, steps: int = 30, rate: float = 0.05, spoiled: int = 0) -> jd.Experiment:
    """Fits a mean and a width."""
    x = np.random.default_rng(0).normal(0.3, 0.02, size=96).astype(np.float32)

    def losses(params, batch):
        scaled = (batch - params["mean"]) * jnp.exp(-params["log_width"])
        return 0.5 * scaled**2 + params["log_width"]

    def loss_fn(params, batch, key):
        return losses(params, batch["x"]).mean(), {}

    def nll(params, batch):
        return {"nll": losses(params, batch["x"])}

    def held_out():
        for start in range(64, 96, 12):  # the last one is smaller
            yield {"x": x[start : start + 12]}

    def measure(params, batch, key):
        return {"x": batch["x"], "loss": losses(params, batch["x"])}

    def compute(rows):
        below = float(np.mean(rows["x"] < 0.3))
        if spoiled and len(rows["x"]) == 32:
            return {"below": below, "median": float("nan")}
        return {"below": below, "median": float(np.median(rows["loss"]))}

    def samples(params, key):
        draw = params["mean"] + jnp.exp(params["log_width"]) * np.ones(4, np.float32)
        return {
            "words": f"mean {float(params['mean']):.2f}",
            "square": jnp.ones((4, 6)) * params["mean"],
            "tone": (draw, 8000),
            "both": ["first", np.zeros((2, 3, 3), np.uint8)],
        }

    return jd.Experiment(
        algorithm=jd.local_sgd(optax.sgd(rate), period=5),
        task=jd.tasks.Task(
            init=lambda key: {"mean": jnp.float32(0.3), "log_width": jnp.float32(-1.0)},
            loss_fn=loss_fn,
            stream=jd.data.Stream(
                {"x": x[:64]}, jd.data.split.iid(64, 4, seed=0), batch_size=4, seed=0
            ),
            evaluations={
                "train": jd.tasks.evaluation.mean(nll, {"x": x[:64]}, better="lower", every=12),
                "held_out": jd.tasks.Evaluation(
                    held_out, measure, compute, merge="stack", better={"median": "lower"}
                ),
            },
            samples=samples,
        ),
        steps=steps,
        workers=4,
        evaluate_every=8,
        save_every=9,
    )
'''


@pytest.fixture(scope="module")
def density(tmp_path_factory):
    """Two finished runs: the config and their folders."""
    folder = tmp_path_factory.mktemp("density")
    config = folder / "density.py"
    config.write_text(DENSITY)
    for name, more in (("fast", []), ("slow", ["--rate", "0.01"])):
        given = ["train", str(config), "--workdir", str(folder / name), *more]
        assert main.main(given) == 0
    return config, folder / "fast", folder / "slow"


def at(lines, prefix):
    return [line["step"] for line in lines if any(name.startswith(prefix) for name in line)]


@pytest.mark.slow
@pytest.mark.essential
def test_a_negative_loss_is_trained_on_and_its_metrics_have_their_cadences(density):
    _, fast, _ = density
    lines = runs.lines(fast)
    assert lines[-1]["loss"] < lines[0]["loss"] < 0
    assert at(lines, "train/") == [12, 24, 30]
    assert at(lines, "held_out/") == [8, 16, 24, 30]
    assert at(lines, "consensus_distance") == [8, 12, 16, 24, 30]
    last = lines[-1]
    assert {name for name in last if "/" in name} == {
        "train/nll", "train/worst_nll", "held_out/below", "held_out/median", "held_out/worst_median",
    }  # fmt: skip
    # Lower is better, so the worst worker's is the higher one; workers differ between two meetings.
    line = next(line for line in lines if line["step"] == 24)
    assert line["train/worst_nll"] > line["train/nll"]


@pytest.mark.slow
@pytest.mark.essential
def test_a_resumed_run_keeps_its_cadences_and_its_numbers(density, tmp_path, monkeypatch):
    config, fast, _ = density
    folder = tmp_path / "run"

    @contextlib.contextmanager
    def stopped(log):
        steps = itertools.count()
        yield lambda: next(steps) >= 14

    with monkeypatch.context() as patch:
        patch.setattr(call_sizes, "default_steps_per_call", lambda *given: 1)
        patch.setattr(signals, "stop_requested", stopped)
        main.main(["train", str(config), "--workdir", str(folder)])
    assert [line["step"] for line in runs.lines(folder)] == list(range(1, 15))
    assert not (folder / "samples").exists(), "they are made at the end"
    assert main.main(["train", str(config), "--workdir", str(folder)]) == 0
    assert runs.recorded(folder) == runs.recorded(fast)
    assert (folder / "samples").exists()


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_that_is_stopped_before_its_first_step_claims_no_checkpoint(
    density, tmp_path, monkeypatch, capsys
):
    @contextlib.contextmanager
    def stopped(log):
        yield lambda: True

    monkeypatch.setattr(signals, "stop_requested", stopped)
    assert main.main(["train", str(density[0]), "--workdir", str(tmp_path / "run")]) == 75
    out = capsys.readouterr().out
    assert "saved step" not in out
    assert "saved nothing; to start: jaxdist train" in out


@pytest.mark.slow
@pytest.mark.essential
def test_train_and_eval_print_every_metric(density, capsys):
    config, fast, _ = density
    assert main.main(["train", str(config), "--workdir", str(fast)]) == 0
    out = capsys.readouterr().out
    last = runs.lines(fast)[-1]
    for name, key in (
        ("train nll", "train/nll"),
        ("held out below", "held_out/below"),
        ("held out median", "held_out/median"),
    ):
        assert f"{name:24}{last[key]:.4f}\n" in out
    assert last["held_out/worst_median"] == last["held_out/median"]
    assert main.main(["eval", str(fast)]) == 0
    again = capsys.readouterr().out
    rows = [
        line for line in out.splitlines() if line.startswith(("train ", "held ", "  of", "cons"))
    ]
    assert len(rows) == 3
    assert all(row in again for row in rows)


def test_compare_marks_the_best_by_the_recorded_direction(density, tmp_path, capsys):
    config, fast, slow = density
    text = config.read_text()
    config.unlink()  # a folder is compared without its config
    try:
        picture = tmp_path / "both.png"
        assert main.main(["compare", str(slow), str(fast), "--output", str(picture)]) == 0
    finally:
        config.write_text(text)
    head, first, second, _, _ = capsys.readouterr().out.splitlines()
    assert "train/nll (lower)" in head
    assert "held_out/median (lower)" in head
    assert "held_out/below " in head
    assert first.count("*") == 0
    assert second.count("*") == 2
    with Image.open(picture) as drawn:
        assert drawn.size[0] > 600
    record = run_folder.read_record(fast)
    assert record["better"] == {"train": "lower", "held_out": {"median": "lower"}}


@pytest.mark.slow
@pytest.mark.essential
def test_a_negative_loss_has_no_logarithmic_axis(density, tmp_path, monkeypatch):
    _, fast, _ = density
    drawn = []
    save = matplotlib.axes.Axes.set

    def seen(axes, **fields):
        drawn.append((axes, fields.get("yscale")))
        return save(axes, **fields)

    lines = metric_records.read_metrics(fast)
    monkeypatch.setattr(matplotlib.axes.Axes, "set", seen)
    plots.draw_run(lines, tmp_path / "a.png", title="run", better={"train": "lower"})
    assert drawn[0][1] == "linear"
    labels = [axes.get_ylabel() for axes, _ in drawn]
    assert list(dict.fromkeys(filter(None, labels))) == [
        "loss, mean over workers", "below", "median", "nll (lower is better)",
    ]  # fmt: skip
    drawn.clear()
    positive = [{**line, "loss": 10.0 ** -line["step"]} for line in lines]
    plots.draw_run(positive, tmp_path / "b.svg", title="run")
    assert drawn[0][1] == "log"


@pytest.mark.medium
def test_a_plot_says_which_metrics_it_leaves_out(tmp_path, monkeypatch):
    titles = []
    monkeypatch.setattr(
        plots.Figure, "suptitle", lambda figure, text: titles.append(text), raising=True
    )
    line = {"step": 1, "loss": 0.0, "bytes_sent": 0, "seconds": 0.0}
    many = {f"test/m{i}": 1.0 for i in range(plots.PANELS + 2)}
    plots.draw_run([{**line, **many}], tmp_path / "a.png", title="run")
    assert titles == ["run; not shown: m8, m9"]


def test_runs_that_differ_in_what_is_better_are_not_marked():
    def run(better, value):
        return comparison.Run([{"step": 1, "loss": 1.0, "a/x": value}], {"better": better})

    agree = {"one": run({"a": "higher"}, 1.0), "two": run({"a": "higher"}, 2.0)}
    assert comparison.table(agree).splitlines()[2].endswith("2.0000*")
    for other in ({"a": "lower"}, {}, {"a": {"y": "higher"}}, {"a": 3}, 7):
        assert "*" not in comparison.table({**agree, "three": run(other, 3.0)})
    assert "*" not in comparison.table(
        {
            "one": run({"a": "higher"}, 1.0),
            "two": agree["one"]._replace(lines=[{"step": 1, "loss": 1.0}]),
        }
    )


@pytest.mark.parametrize("command", ["train", "check"])
def test_a_task_looks_at_its_first_batch_before_anything_is_written(tmp_path, capsys, command):
    config, folder = tmp_path / "checked.py", tmp_path / "run"
    mine = """    def check(batch):
        raise jd.Refused(f"{batch['x'].shape} is not what I want")

    def nll("""
    text = DENSITY.replace("    def nll(", mine)
    config.write_text(text.replace("samples=samples,", "samples=samples, check=check,"))
    assert main.main([command, str(config), "--workdir", str(folder)]) == 2
    assert "(4, 4) is not what I want" in capsys.readouterr().err
    assert not (folder / "experiment.json").exists()


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_without_evaluations_has_a_loss_and_a_distance(tmp_path, capsys):
    config, folder = tmp_path / "bare.py", tmp_path / "run"
    start = DENSITY.index("            evaluations={")
    end = DENSITY.index("            samples=samples")
    config.write_text(DENSITY[:start] + DENSITY[end:])
    assert main.main(["train", str(config), "--workdir", str(folder)]) == 0
    out = capsys.readouterr().out
    lines = out.splitlines()
    assert lines[-5].startswith(f"{runs.lines(folder)[-1]['seconds']:.1f} s of training: ")
    assert [line.split("  ")[0] for line in lines[-4:]] == [
        "finished: all 30 steps are taken", "last training loss", "bytes sent per worker", "run folder",
    ]  # fmt: skip
    assert at(runs.lines(folder), "consensus_distance") == [8, 16, 24, 30]
    assert main.main(["eval", str(folder)]) == 0


def test_samples_of_the_model_are_kept_in_the_folder(density):
    _, fast, _ = density
    kept = fast / "samples"
    assert sorted(file.name for file in kept.iterdir()) == [
        "both_0.txt", "both_1.png", "square.png", "tone.wav", "words.txt",
    ]  # fmt: skip
    assert (kept / "words.txt").read_text().startswith("mean 0.")
    with Image.open(kept / "square.png") as picture:
        assert picture.size == (6, 4)
        assert np.asarray(picture)[0, 0] == pytest.approx(0.3 * 255, abs=8)
    assert (kept / "tone.wav").read_bytes()[:4] == b"RIFF"


@pytest.mark.slow
@pytest.mark.essential
def test_a_number_that_is_not_finite_is_reported_and_the_record_stays_json(
    density, tmp_path, capsys
):
    config, _, _ = density
    folder = tmp_path / "run"
    given = ["train", str(config), "--spoiled", "1", "--steps", "8", "--workdir", str(folder)]
    assert main.main(given) == 0
    out = capsys.readouterr().out
    assert "step 8: held_out/median is nan; it is not recorded" in out
    text = (folder / "metrics.jsonl").read_text()
    assert "NaN" not in text
    assert "held_out/below" in json.loads(text.splitlines()[-1])
