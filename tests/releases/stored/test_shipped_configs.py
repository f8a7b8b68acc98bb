"""Runs of the configs that releases have shipped open without them, and resume with updated ones."""

import json
import re
import tarfile
from pathlib import Path

import jax
import numpy as np
import pytest
from cases import sample
from runs import CONFIGS
from shipped_runs import ARCHIVE, RUNS, STEP, SWEEP
from stored_runs import (
    RELEASES,
    STOP,
    assert_same,
    expected,
    lines,
    separate_copies,
    shell,
    unpack,
    unpack_data,
)

import jaxdist as jd
from jaxdist.cli.main import main
from jaxdist.run.config import config_file
from jaxdist.run.config.recorded_options import Options, convert
from jaxdist.storage.metric_records import MEASURED

WITHOUT_FINGERPRINT = "bf92eb5", "357d14c", "b5f7793"


@pytest.fixture(autouse=True)
def _in_the_folder_of_the_runs(tmp_path, monkeypatch, standard_promotion):
    unpack_data(tmp_path)
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    with jax.numpy_rank_promotion("allow"), separate_copies():
        yield


def write_config(name, edits=()):
    source = Path(name, "config.py.txt").read_text("utf-8")
    for old, new in edits:
        source = source.replace(old, new)
    Path("config.py").write_text(source, "utf-8")
    return "config.py"


@pytest.mark.medium
@pytest.mark.parametrize("name", RUNS)
def test_metrics_and_weights_open_without_the_config(name):
    assert STEP in jd.load_results(name)["step"].tolist()
    restored = jd.checkpoint.restore(f"{name}/checkpoints")
    assert restored.step == restored.state["step"] == STEP
    if Path(name, "model").exists():
        assert jd.load_model(name, step="newest").step == STEP
    else:
        with pytest.raises(jd.Refused, match=r"--config FILE .* jd\.checkpoint\.restore"):
            jd.load_model(name, step="newest")


@pytest.mark.parametrize("release", RELEASES)
def test_a_checkpoint_of_any_release_gives_its_arrays_without_a_template(release, tmp_path):
    run, _ = unpack(release, "synchronous", tmp_path)
    restored = jd.checkpoint.restore(run / "checkpoints")
    assert restored.step == STOP
    for name, then in expected(release)["synchronous"]["params"].items():
        first = next(x for path, x in restored.state.items() if path.endswith(f"['{name}']"))
        assert_same(then, np.asarray(first))


@pytest.mark.medium
@pytest.mark.parametrize("name", ["overlap", "job", "method"])
@pytest.mark.parametrize("command", ["eval", "train"])
def test_a_config_that_fails_points_to_the_changelog(name, command, capsys):
    config = write_config(name)
    words = {
        "eval": [name, "--config", config],
        "train": [config, *RUNS[name].then.split()[1:], "--workdir", name],
    }
    assert main([command, *words[command]]) != 0
    assert "has stored this run, and CHANGELOG.md says" in capsys.readouterr().err


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(RUNS, ["job", "fedavg", "method"]))
def test_an_updated_config_evaluates_exports_and_resumes(name):
    run = RUNS[name]
    file, *flags = run.now.split()
    config = write_config(name, run.edits) if run.edits else CONFIGS / file
    assert re.search(r"(?m)^test ", shell("eval", name, "--config", config))
    shell("export", name, "--config", config, "--step", STEP, "--to", "exported")
    assert jd.load_model("exported").step == STEP

    train = "train", config, *flags, "--workdir", name, "--resume"
    if run.release in WITHOUT_FINGERPRINT:
        with pytest.warns(jd.ResultWarning, match="the config has changed as a program"):
            shell(*train, "force")
    else:
        shell(*train, "must")
    then = json.loads(Path(f"{name}.jsonl").read_text("utf-8"))
    last = lines(name)[-1]
    shared = (then.keys() & last.keys()) - {*MEASURED, "bytes_sent"}
    shared = {name for name in shared if not name.startswith(run.changed)}
    assert {"step", "loss"} <= shared
    assert_same({key: then[key] for key in shared}, last)
    shell("eval", name)


@pytest.mark.parametrize(
    ("metric", "stored", "converted"),
    [
        ("r2", {}, {"max_gradient_norm": 0}),
        ("r2", {"max_gradient_norm": None}, {"max_gradient_norm": None}),
        ("auc", {}, {}),
    ],
)
def test_a_regression_that_was_stored_without_a_norm_is_not_clipped(metric, stored, converted):
    config = config_file.load(CONFIGS / "table.py")
    record = {"config": "configs/table.py", "better": {"test": {metric: "higher"}}}
    assert convert(Options(stored), config.experiment, record).keywords == converted


@pytest.mark.slow
@pytest.mark.essential
def test_a_sweep_over_the_old_keyword_keeps_its_runs():
    before = {file: file.stat().st_mtime_ns for file in Path("sweep").rglob("metrics.jsonl")}
    table = shell("sweep", CONFIGS / "table.py", *SWEEP.split(), "algorithm=federated,gossip")
    assert "algorithm=gossip" in table
    assert len(before) == 2
    assert {x: x.stat().st_mtime_ns for x in Path("sweep").rglob("metrics.jsonl")} == before
