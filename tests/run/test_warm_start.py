"""Runs that begin from another run: other workers, more steps, another method; what is refused."""

import jax
import numpy as np
import pytest
import runs

import jaxdist as jd
from jaxdist.checkpoint import checkpoint, step_folders
from jaxdist.cli import main
from jaxdist.execution.execute import execute
from jaxdist.run.config import config_file
from jaxdist.run.record.run_folder import read_record


def shell(capsys, *arguments):
    code = main.main([str(a) for a in arguments])
    printed = capsys.readouterr()
    return code, printed.out, printed.err


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A finished run of four workers that gossip."""
    folder = tmp_path_factory.mktemp("finished")
    config = folder / "any.py"
    config.write_text(runs.TWO_METHODS)
    assert main.main(["train", str(config), "--steps", "14", "--workdir", str(folder / "run")]) == 0
    return config, folder / "run"


def readout(folder, step):
    """The parameters of one checkpoint of a run."""
    made = config_file.read_recorded(folder).experiment
    trainer = execute(made.algorithm, made.task.loss_fn, workers=made.workers)
    state = trainer.init(made.task.init(jax.random.key(0)))
    return trainer.readout(checkpoint.restore(folder / "checkpoints", state, step=step).state)


@pytest.mark.slow
@pytest.mark.essential
def test_other_workers_resume_at_the_same_step(finished, tmp_path, capsys):
    config, source = finished
    before = {p: p.read_bytes() for p in source.rglob("*") if p.is_file()}
    expected = readout(source, 14)
    arguments = ["train", config, "--workers", 6, "--workdir", tmp_path, "--init-from", source]
    code, _, err = shell(capsys, *arguments, "--steps", 14)
    assert code == 2
    assert "is at step 14, and the new run has 14 steps" in err
    with pytest.warns(jd.ResultWarning, match="may repeat"):
        code, out, err = shell(capsys, *arguments, "--steps", 15)
    assert code == 0, err
    assert f"from step 14 of {source}, 4 workers, 6 from now on: shared state is kept" in out
    assert "resuming: step 14 of 15, 6 workers" in out
    assert [line["step"] for line in runs.lines(tmp_path)] == [15]
    assert read_record(tmp_path)["init_from"] == str(source)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-6), readout(tmp_path, 14), expected
    )
    assert step_folders.steps(tmp_path / "checkpoints") == [14, 15]
    assert {p: p.read_bytes() for p in source.rglob("*") if p.is_file()} == before
    # Once it has checkpoints it goes on from its own.
    with pytest.warns(jd.ResultWarning, match="may repeat"):
        code, out, _ = shell(capsys, *arguments, "--steps", 15)
    assert code == 0
    assert "already complete: step 15 of 15" in out


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:with 6 workers instead of 4")
def test_a_tuple_is_the_same_when_it_is_read_back(tmp_path, capsys):
    config = tmp_path / "tuple.py"
    config.write_text(
        runs.TWO_METHODS.replace("workers: int = 4,", "workers: int = 4, hidden: tuple = (32,),")
    )
    arguments = ["train", config, "--workdir"]
    assert shell(capsys, *arguments, tmp_path / "four", "--steps", 7)[0] == 0
    more = ["--init-from", tmp_path / "four", "--workers", 6, "--steps", 8]
    code, out, err = shell(capsys, *arguments, tmp_path / "six", *more)
    assert code == 0, err
    assert "from step 7 of" in out
    assert "6 from now on" in out
    assert [line["step"] for line in runs.lines(tmp_path / "six")] == [8]


@pytest.mark.slow
def test_more_steps_carry_everything(finished, tmp_path, capsys):
    config, source = finished
    arguments = ["train", config, "--steps", 20]
    assert shell(capsys, *arguments, "--workdir", tmp_path / "whole")[0] == 0
    code, out, _ = shell(capsys, *arguments, "--workdir", tmp_path / "more", "--init-from", source)
    assert code == 0
    assert f"from step 14 of {source}, 4 workers: copied the whole state" in out
    whole, more = (runs.recorded(tmp_path / name) for name in ("whole", "more"))
    assert [dict(line)["loss"] for line in whole[14:]] == [dict(line)["loss"] for line in more]


@pytest.mark.slow
def test_another_method_begins_at_the_parameters(finished, tmp_path, capsys):
    config, source = finished
    arguments = ["train", config, "--method", "all_reduce", "--steps", 7]
    code, out, _ = shell(capsys, *arguments, "--workdir", tmp_path, "--init-from", source)
    assert code == 0
    assert "copied the parameters only, starting at step 0" in out
    lines = runs.lines(tmp_path)
    assert [line["step"] for line in lines] == list(range(1, 8))
    assert lines[0]["loss"] < 0.5 * runs.lines(source)[0]["loss"]
    jax.tree.map(np.testing.assert_array_equal, readout(tmp_path, 0), readout(source, 14))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:with 6 workers instead of 4")
def test_a_run_that_was_killed_before_its_first_checkpoint_inherits_again(
    finished, tmp_path, capsys, monkeypatch
):
    config, source = finished
    arguments = ["train", config, "--workers", 6, "--steps", 15, "--workdir", tmp_path]

    def killed(*given, **named):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "write", killed)
        assert shell(capsys, *arguments, "--init-from", source)[0] == 130
    code, out, _ = shell(capsys, *arguments)
    assert code == 0
    assert f"from step 14 of {source}, 4 workers, 6 from now on" in out


@pytest.mark.medium
def test_an_impossible_warm_start_gives_a_one_line_error(finished, tmp_path, capsys):
    config, source = finished
    other = tmp_path / "other.py"
    other.write_text(runs.TWO_METHODS.replace('{"w": jnp.zeros(3)', '{"w": jnp.zeros((3, 1))'))
    to = ["--workdir", tmp_path / "run", "--steps", 20]
    for arguments, message in (
        ([config, "--init-from", tmp_path], "is not a run"),
        (
            [other, "--init-from", source],
            "'w' is float32[3] in the stored model and float32[3, 1] in ",
        ),
        ([config, "--init-from", source, "--resume", "must"], "expected --resume auto"),
        ([config, "--init-from", "nothing://a/b"], "write a path, or gs://"),
    ):
        code, _, err = shell(capsys, "train", *arguments, *to)
        assert (code, err.count("\n")) == (2, 1), err
        assert message in err
        assert not (tmp_path / "run" / "experiment.json").exists()
    code, _, err = shell(capsys, "train", config, "--workers", 6, "--workdir", source)
    assert code == 2
    assert "--workers was 4 and is 6): undo the change, choose another folder" in err
    assert f"--workdir NEW --init-from {source}" in err
    text = config.read_text()
    config.write_text(text.replace("momentum=0.9", "momentum=0.8"))
    code, _, err = shell(capsys, "train", other, *to, "--init-from", source)
    config.write_text(text)
    assert code == 2
    assert "the parameters do not fit" in err


WITH_DROPOUT = """
import numpy as np
import optax
from flax import nnx

import jaxdist as jd


def experiment(*, dropouts: int = 0, rate: float = 0.1) -> jd.Experiment:
    def init(key):
        rngs = nnx.Rngs(key)
        linear = nnx.Linear(3, 64, rngs=rngs)
        return nnx.Sequential(linear, *(nnx.Dropout(0.5, rngs=rngs) for _ in range(dropouts)))

    def loss_fn(model, batch, key):
        y = model(batch["x"])
        return (y**2).mean(), {"kept": (y != 0).astype(y.dtype).mean()}

    examples = {"x": np.ones((64, 3), np.float32)}
    stream = jd.data.Stream(examples, jd.data.split.iid(64, 2, seed=0), batch_size=32, seed=0)
    task = jd.tasks.Task(init=init, loss_fn=loss_fn, stream=stream)
    algorithm = jd.all_reduce(optax.sgd(rate))
    return jd.Experiment(algorithm=algorithm, task=task, workers=2, steps=2, writers=())
"""


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(0, 2), (2, 1)])
def test_a_model_may_gain_or_lose_dropout(before, after, tmp_path, capsys):
    config, old, new = tmp_path / "dropout.py", tmp_path / "old", tmp_path / "new"
    config.write_text(WITH_DROPOUT)
    code, _, err = shell(capsys, "train", config, "--dropouts", before, "--workdir", old)
    assert code == 0, err
    options = "--dropouts", after, "--rate", 0.0, "--workdir", new, "--init-from", old
    code, _, err = shell(capsys, "train", config, *options)
    assert code == 0, err
    np.testing.assert_array_equal(*(readout(x, 2).layers[0].kernel[...] for x in (old, new)))
    # Two layers with one key would keep a half. The standard deviation is below 0.008.
    assert runs.lines(new)[-1]["kept"] == pytest.approx(0.5**after, abs=0.04)
