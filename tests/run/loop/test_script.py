"""An experiment built in a script runs as one of a config file: same lines, same files, same resuming."""

import dataclasses
import io
import json
import re
import shutil
import subprocess
import sys
import threading

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import runs
from matplotlib.figure import Figure
from PIL import Image

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.config.config_file import read
from jaxdist.run.identity import step_fingerprint
from jaxdist.run.loop.outcome import Outcome
from jaxdist.storage import file_lock

STEPS = 12


def quiet(line):
    """What a test does with a line for the user."""


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """`made(...)` -> the experiment of the small config, as a value."""
    file = runs.small(tmp_path_factory.mktemp("config"))
    return lambda **keywords: read(file, keywords={"steps": STEPS, **keywords}).experiment


@pytest.mark.slow
@pytest.mark.essential
def test_a_value_trains_as_its_config_file_does(tmp_path, made):
    config = runs.small(tmp_path)
    given = ["train", config, "--workdir", str(tmp_path / "file"), "--steps", str(STEPS)]
    assert main.main(given) == 0
    outcome = jd.train(made(), tmp_path / "cell", log=quiet)
    assert runs.recorded(tmp_path / "cell") == runs.recorded(tmp_path / "file")
    assert (outcome.step, outcome.finished) == (STEPS, True)
    assert outcome.last["test/accuracy"] == runs.lines(tmp_path / "file")[-1]["test/accuracy"]
    # A command has a watchdog, which ends a process that is stuck; in a notebook nothing should.
    names = [{p.name for p in (tmp_path / run).iterdir()} for run in ("file", "cell")]
    assert names[0] - {"status"} == names[1]


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_that_a_mistake_has_ended_resumes_with_the_corrected_stream_by_force(tmp_path, made):
    jd.train(made(), tmp_path / "whole", log=quiet)
    experiment = made()

    class Failing:
        workers = experiment.workers

        def batch(self, step):
            if step == 9:
                raise KeyError("mine")
            return experiment.task.stream.batch(step)

    failing = experiment.task._replace(stream=Failing())
    with pytest.raises(KeyError, match="mine"):
        jd.train(dataclasses.replace(experiment, task=failing), tmp_path / "cut", log=quiet)
    messages = []
    with pytest.warns(jd.ResultWarning, match="the code of the stream"):
        outcome = jd.train(experiment, tmp_path / "cut", resume="force", log=messages.append)
    assert any("resuming: step 9 of 12" in line for line in messages), messages
    assert outcome.finished
    assert runs.recorded(tmp_path / "cut") == runs.recorded(tmp_path / "whole")
    # A cell that is run once more has nothing to do.
    with pytest.warns(jd.ResultWarning, match="the code of the stream"):
        assert jd.train(experiment, tmp_path / "cut", log=quiet) == outcome


def of_three(experiment):
    """The same with one more parameter, which nothing uses."""
    start = experiment.task.init
    more = experiment.task._replace(init=lambda key: {**start(key), "more": jnp.zeros(2)})
    return dataclasses.replace(experiment, task=more)


class Later:
    """The stream of an experiment from its second batch on."""

    def __init__(self, experiment):
        self.workers, self.inner = experiment.workers, experiment.task.stream

    def batch(self, step):
        return self.inner.batch(step + 1)


OTHERS = {
    "steps": (lambda e: dataclasses.replace(e, steps=11), "steps was 12 and is 11"),
    "seed": (lambda e: dataclasses.replace(e, seed=1), "seed was 0 and is 1"),
    "data": (
        lambda e: dataclasses.replace(e, task=e.task._replace(stream=Later(e))),
        "the data differ",
    ),
    "parameters": (of_three, "the parameters were 4 numbers in 2 arrays and are "),
    "method": (
        lambda e: dataclasses.replace(e, algorithm=jd.all_reduce(optax.sgd(0.05))),
        "algorithm was 'gossip' and is 'all_reduce'",
    ),
    "execution": (
        lambda e: dataclasses.replace(e, execution=jd.Execution(compute_dtype="bfloat16")),
        "compute_dtype was None",
    ),
    "evaluations": (
        lambda e: dataclasses.replace(e, task=e.task._replace(evaluations={})),
        "the evaluations",
    ),
}


@pytest.fixture(scope="module")
def begun(tmp_path_factory, made):
    """A folder with a run of jd.train in it."""
    folder = tmp_path_factory.mktemp("begun")
    jd.train(made(), folder / "run", log=quiet)
    return folder


@pytest.mark.parametrize("name", OTHERS)
def test_a_folder_with_another_experiment_is_rejected_by_name(begun, name, made):
    change, message = OTHERS[name]
    before = (begun / "run" / "experiment.json").read_bytes()
    with pytest.raises(jd.Refused, match=re.escape(message)):
        jd.train(change(made()), begun / "run", log=quiet)
    assert (begun / "run" / "experiment.json").read_bytes() == before


@pytest.mark.medium
def test_monitoring_options_may_change(begun, made):
    other = dataclasses.replace(made(), save_every=3, report_every=2)
    assert jd.train(other, begun / "run", log=quiet).finished


def test_a_checkpoint_records_its_method_and_the_version_that_wrote_it(begun):
    about = json.loads((begun / "run/checkpoints" / str(STEPS) / "about/metadata").read_text())
    assert (about["method"], about["jaxdist"]) == ("gossip", jd.__version__)


@pytest.mark.parametrize(
    ("change", "refused"),
    [
        # As if `execution` and `resident` were new since then, and two options had gone.
        (lambda keywords: [keywords["execution"].pop("overlap"), keywords.pop("resident")], ""),
        (
            lambda keywords: keywords["execution"].update(gone=None) or keywords.update(old=False),
            "",
        ),
        (lambda keywords: keywords["execution"].update(gone=2), "gone was 2"),
        (lambda keywords: keywords["execution"].update(overlap=True), "overlap was True"),
    ],
)
def test_a_field_that_an_old_record_lacks_has_its_default(begun, tmp_path, made, change, refused):
    folder = tmp_path / "run"
    shutil.copytree(begun / "run", folder)
    record = json.loads((folder / "experiment.json").read_text())
    change(record["keywords"])
    (folder / "experiment.json").write_text(json.dumps(record))
    if refused:
        with pytest.raises(jd.Refused, match=refused):
            jd.train(made(), folder, log=quiet)
    else:
        assert jd.train(made(), folder, log=quiet).finished


@pytest.mark.medium
def test_a_notebook_shows_the_metrics_of_the_run(begun, made, monkeypatch):
    drawn = []
    save = Figure.savefig
    monkeypatch.setattr(Figure, "savefig", lambda f, *a, **k: (drawn.append(f), save(f, *a, **k)))
    picture = jd.train(made(), begun / "run", log=quiet)._repr_png_()
    assert Image.open(io.BytesIO(picture)).size == (1176, 438)
    assert drawn[0].get_suptitle() == "run"
    losses, accuracies = (axes.lines[0].get_ydata().tolist() for axes in drawn[0].axes)
    lines = runs.lines(begun / "run")
    assert losses == [line["loss"] for line in lines]
    assert accuracies == [line["test/accuracy"] for line in lines if "test/accuracy" in line]


def test_a_run_without_a_plot_is_shown_as_text(tmp_path):
    assert Outcome(0, finished=False, last={}, folder=tmp_path)._repr_png_() is None
    assert Outcome(0, finished=False, last={})._repr_png_() is None


@pytest.mark.slow
def test_a_notebook_shows_values_without_importing_matplotlib(begun):
    code = (
        "import pathlib, sys, jaxdist as jd; from jaxdist.run.loop.outcome import Outcome\n"
        "outcome = Outcome(1, finished=True, last={}, folder=pathlib.Path(sys.argv[1]))\n"
        "print(outcome._repr_png_()[:4], jd.topology.ring(8)._repr_svg_()[:4])\n"
        "print('matplotlib' in sys.modules)"
    )
    given = [sys.executable, "-c", code, str(begun / "run")]
    done = subprocess.run(given, capture_output=True, text=True, check=True)
    assert done.stdout == "b'\\x89PNG' <svg\nFalse\n"


@pytest.mark.medium
def test_a_file_and_a_value_are_not_taken_for_each_other(begun, tmp_path, made, capsys):
    config = runs.small(tmp_path)
    assert main.main(["train", config, "--workdir", str(begun / "run")]) == 2
    assert "holds a run of jd.train" in capsys.readouterr().err
    assert main.main(["train", config, "--workdir", str(tmp_path / "run"), "--steps", "2"]) == 0
    with pytest.raises(jd.Refused, match=r"holds a run of .*small\.py"):
        jd.train(made(), tmp_path / "run", log=quiet)


@pytest.mark.medium
def test_eval_of_a_value_shows_what_was_recorded_or_takes_a_file(begun, tmp_path, capsys):
    last = runs.lines(begun / "run")[-1]
    assert main.main(["eval", str(begun / "run")]) == 0
    out = capsys.readouterr().out
    assert "recorded by jd.train" in out
    assert f"{STEPS} of {STEPS}\ntest accuracy           {last['test/accuracy']:.4f}" in out
    file = tmp_path / "again.py"
    file.write_text(runs.SMALL.replace("steps: int = 40", f"steps: int = {STEPS}"))
    assert main.main(["eval", str(begun / "run"), "--config", str(file)]) == 0
    out = capsys.readouterr().out
    assert f"{last['test/accuracy']:.4f}" in out
    assert "recorded" not in out


def test_the_status_of_a_script_is_read_from_its_lock_and_metrics(begun, capsys):
    folder = begun / "run"
    assert main.main(["status", str(folder)]) == 0
    out = " ".join(capsys.readouterr().out.split())
    assert f"phase done step {STEPS} of {STEPS} last checkpoint step {STEPS}," in out
    with file_lock.hold_lock(folder / "lock", folder=folder):
        assert main.main(["status", str(folder), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["phase"] == "training"


@pytest.mark.medium
def test_a_thread_that_is_not_the_main_one_trains_too(tmp_path, made):
    ends = []
    thread = threading.Thread(
        target=lambda: ends.append(jd.train(made(), tmp_path / "run", log=quiet))
    )
    thread.start()
    thread.join()
    assert ends[0].finished


def test_an_invalid_experiment_is_rejected(tmp_path, made):
    with pytest.raises(jd.Refused, match=r"was given a function.*write jd\.train\(experiment"):
        jd.train(made, tmp_path / "run")


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_resumes_with_another_size_of_fsdp(made, tmp_path):
    whole, messages = made(), []
    sharded = jd.Execution(model_axes=(("fsdp", 2),))
    jd.train(dataclasses.replace(whole, steps=7, execution=sharded), tmp_path / "cut", log=quiet)
    resumed = jd.train(whole, tmp_path / "cut", log=messages.append)
    assert any("resuming: step 7" in line for line in messages)
    assert not [line for line in messages if "changed" in line]
    expected = jd.train(whole, tmp_path / "whole", log=quiet)
    np.testing.assert_allclose(resumed.last["loss"], expected.last["loss"], rtol=1e-5)


@pytest.mark.medium
def test_a_step_without_a_fingerprint_is_measured(tmp_path, monkeypatch):
    def train(factor):
        def loss(params, batch, key):
            return factor * (params - batch.mean()) ** 2, {}

        stream = jd.data.Stream(np.ones(2, np.float32), [[0], [1]], batch_size=1, seed=0)
        task = jd.tasks.Task(loss_fn=loss, init=lambda key: jnp.zeros(()), stream=stream)
        algorithm = jd.all_reduce(optax.sgd(0.1))
        experiment = jd.Experiment(task=task, algorithm=algorithm, steps=2, workers=2, writers=())
        return jd.train(experiment, tmp_path, verbose=False)

    monkeypatch.setattr(step_fingerprint, "_digest_step", lambda *given, **options: 1 / 0)
    assert train(1.0).finished
    assert train(1.0).finished
    with pytest.raises(jd.Refused, match="no fingerprint: loss at step 1 was 1 and is 2"):
        train(2.0)
