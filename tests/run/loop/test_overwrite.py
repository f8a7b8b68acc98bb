"""`resume="overwrite"` replaces a run, and nothing else."""

import itertools
import shutil
from pathlib import Path
from unittest import mock

import numpy as np
import optax
import pytest
import runs
from support.second_runs import Killed, killed_at_first_save, make_experiment, make_task, read_files

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.processes import folder_lock
from jaxdist.run.loop.overwrite import choose_resume
from jaxdist.storage import paths

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]
RUN = Path("run")


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_other():
    return make_experiment(optax.adam(0.3), steps=4)


@pytest.mark.slow
@pytest.mark.essential
def test_the_folder_has_the_new_run_and_the_files_of_the_user():
    task = make_task()._replace(samples=lambda params, key: {"old": "text"})
    jd.train(make_experiment(task=task, writers=(jd.writers.tensorboard(),)), RUN)
    own = {
        RUN / folder / "notes.txt" for folder in (".", "samples", "checkpoints", "model", "events")
    }
    for file in own:
        file.write_text("mine")
    outcome = jd.train(make_other(), RUN, resume="overwrite")
    fresh = jd.train(make_other())

    def list_names(folder):
        return {file.relative_to(folder).parts[:2] for file in read_files(folder).keys() - own}

    np.testing.assert_array_equal(outcome.model, fresh.model)
    assert runs.recorded(RUN) == runs.recorded(fresh.folder)
    assert list_names(RUN) == list_names(fresh.folder)
    assert all(file.read_text() == "mine" for file in own)


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_in_object_storage_is_replaced(tmp_path):
    url = f"memory://{tmp_path.name}/run"
    jd.train(make_experiment(), url)
    jd.train(make_other(), url, resume="overwrite")
    assert jd.checkpoint.steps(f"{url}/checkpoints") == [4]
    assert jd.load_model(url).step == 4


@pytest.mark.slow
@pytest.mark.essential
def test_each_call_without_a_folder_trains_in_a_new_one():
    folders = {jd.train(make_experiment()).folder for _ in range(2)}
    assert len(folders) == 2
    assert folders == {*Path("runs").iterdir()}


def test_a_start_that_fails_removes_nothing(monkeypatch):
    jd.train(make_experiment(), RUN)
    before = read_files(RUN)
    broken = make_experiment(task=make_task(loss_fn=lambda w, x, key: (w, {})))
    with pytest.raises(jd.Refused, match="expected one floating-point number"):
        jd.train(broken, RUN, resume="overwrite")
    with pytest.raises(jd.Refused, match="choose an empty folder"):
        jd.train(make_other(), ".", resume="overwrite")
    with folder_lock.lock_folder(RUN), pytest.raises(jd.Refused, match="being written"):
        jd.train(make_other(), RUN, resume="overwrite")
    flags = ["--workdir", "run", "--init-from", "run", "--resume", "overwrite"]
    assert main.main(["train", runs.small(Path()), *flags]) == 2
    monkeypatch.setenv("JOB_COMPLETION_INDEX", "0")
    with pytest.raises(jd.Refused, match="whether it was restarted"):
        jd.train(make_other(), RUN, resume="overwrite")
    assert read_files(RUN) == before


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["JAXDIST_RESTARTS", "SLURM_RESTART_COUNT"])
@pytest.mark.essential
def test_a_restart_does_not_overwrite_again(variable, monkeypatch):
    with killed_at_first_save():
        jd.train(make_experiment(), RUN, resume="overwrite")
    monkeypatch.setenv(variable, "1")
    lines = []
    jd.train(make_experiment(), RUN, resume="overwrite", log=lines.append)
    assert any(line.startswith("resuming: step 4") for line in lines)


@pytest.mark.slow
@pytest.mark.processes
def test_two_launched_processes_overwrite_once(tmp_path):
    config = runs.small(tmp_path)
    assert main.main(["train", config, "--workdir", "run"]) == 0
    flags = ["--rate", "0.01", "--resume", "overwrite"]
    code, out, err = runs.ended(runs.launch(config, tmp_path / RUN, *flags, plan="kill:1@step=25"))
    assert code == 0, err
    assert out.count("overwriting the run") == out.count("resuming: step") == 1
    assert main.main(["train", config, "--workdir", "fresh", *flags]) == 0
    np.testing.assert_allclose(*(jd.load_model(x).params["w"] for x in (RUN, "fresh")), rtol=1e-5)


@pytest.mark.slow
@pytest.mark.essential
def test_a_kill_at_any_removal_leaves_no_mixture_of_the_runs():
    jd.train(make_experiment(), "old")
    new = make_experiment(optax.sgd(0.3))
    expected = jd.train(new, "fresh").model

    def dying(function, calls, last):
        def call(*arguments, **options):
            if next(calls) == last:
                raise Killed
            return function(*arguments, **options)

        return call

    for last in range(10):
        folder = Path(shutil.copytree("old", str(last)))
        calls = itertools.count()
        patches = {x: dying(getattr(paths, x), calls, last) for x in ("move", "remove", "unlink")}
        with mock.patch.multiple(paths, **patches), pytest.raises(Killed):
            jd.train(new, folder, resume="overwrite")
        np.testing.assert_array_equal(jd.train(new, folder).model, expected)
        assert runs.recorded(folder) == runs.recorded(Path("fresh"))


def test_a_ledger_outlasts_the_run_and_protects_it():
    def private(ledger="none"):
        return make_experiment(privacy=jd.DPSGD(epsilon=2, delta=1e-5, clip_norm=1, ledger=ledger))

    jd.train(private(), RUN)
    lines = []
    jd.train(private(ledger="ledger"), RUN, resume="overwrite", log=lines.append)
    assert any("had no ledger" in line for line in lines)
    before = read_files(RUN), Path("ledger").read_bytes()
    with pytest.raises(jd.Refused, match="has spent epsilon"):
        jd.train(private(ledger="ledger"), RUN, resume="overwrite")
    assert (read_files(RUN), Path("ledger").read_bytes()) == before


@pytest.mark.slow
def test_a_site_starts_over_only_in_a_new_shared_folder():
    def site(shared, rate):
        algorithm = jd.local_sgd(optax.sgd(rate), period=2)
        return make_experiment(algorithm=algorithm, joint=jd.Joint(shared, site=0, sites=1))

    jd.train(site("first", 0.1), RUN)
    with pytest.raises(jd.Refused, match="a shared folder is never overwritten"):
        jd.train(site("first", 0.1), RUN, resume="overwrite")
    before = read_files(Path("first"))
    with killed_at_first_save():
        jd.train(site("second", 0.3), RUN, resume="overwrite")
    model = jd.train(site("second", 0.3), RUN).model
    np.testing.assert_array_equal(model, jd.train(site("third", 0.3)).model)
    assert read_files(Path("first")) == before


@pytest.mark.slow
def test_a_sweep_trains_only_its_changed_runs_again():
    rates = {"low": 0.1, "high": 0.2}

    def sweep(**options):
        values = {"rate": [*rates]}
        jd.sweep(
            lambda rate: make_experiment(optax.sgd(rates[rate])), "sweep", values=values, **options
        )

    sweep()
    before = read_files(Path("sweep/rate=low"))
    rates["high"] = 0.3
    with pytest.raises(jd.Refused, match='resume="overwrite"'):
        sweep()
    sweep(resume="overwrite")
    assert read_files(Path("sweep/rate=low")) == before
    expected = jd.train(make_experiment(optax.sgd(0.3))).model
    np.testing.assert_array_equal(jd.load_model("sweep/rate=high").params, expected)


@pytest.mark.slow
@pytest.mark.essential
def test_an_earlier_outcome_does_not_return_the_new_model():
    earlier = jd.train(make_experiment(), RUN)
    jd.train(make_experiment(optax.sgd(0.3)), RUN, resume="overwrite")
    with pytest.raises(jd.Refused, match="this outcome was overwritten"):
        _ = earlier.model


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.filterwarnings("error::jaxdist.ResultWarning")
def test_a_warning_that_is_an_error_comes_before_the_removal():
    jd.train(make_experiment(), RUN)
    before = read_files(RUN)
    with pytest.raises(jd.ResultWarning, match="initial weights are still"):
        jd.train(
            make_experiment(algorithm=jd.averaged(jd.all_reduce(optax.sgd(0.1)), decay=0.9)),
            RUN,
            resume="overwrite",
        )
    assert read_files(RUN) == before


@pytest.mark.slow
@pytest.mark.essential
def test_an_earlier_outcome_does_not_return_the_metrics_of_a_new_run_of_another_length():
    earlier = jd.train(make_experiment(steps=8), RUN)
    later = jd.train(make_other(), RUN, resume="overwrite")
    with pytest.raises(jd.Refused, match="this outcome was overwritten"):
        _ = earlier.history
    with pytest.raises(jd.Refused, match="this outcome was overwritten"):
        jd.compare(earlier, later)


@pytest.mark.slow
@pytest.mark.essential
def test_an_outcome_keeps_its_history_and_its_checkpoint_when_its_run_is_extended():
    keep = jd.checkpoint.Keep(newest=1)
    earlier = jd.train(make_experiment(steps=4, keep=keep), RUN)
    jd.train(make_experiment(steps=8, keep=keep), RUN)
    assert (RUN / "checkpoints" / "4").exists()
    assert earlier.history["step"].tolist() == [1, 2, 3, 4]


@pytest.mark.parametrize("resume", [False, None, "no"])
def test_an_unknown_value_of_resume_is_rejected(resume):
    with pytest.raises(jd.Refused, match='to start over, write resume="overwrite"'):
        choose_resume(resume, print, {})
