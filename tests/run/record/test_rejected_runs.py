"""What refuses a run does so before anything in its folder has changed."""

import dataclasses

import jax
import pytest
import runs

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.config.config_file import read

STEPS = 16  # 14 and 16 are kept


def of_other_workers(task):
    class Short:
        workers = task.stream.workers

        def batch(self, step):
            # The batch of step 0 says which data a run is of.
            return jax.tree.map(lambda x: x[:3] if step else x, task.stream.batch(step))

    return task._replace(stream=Short())


def without_a_loss(task):
    return task._replace(loss_fn=lambda params, batch, key: (batch["x"] @ params["w"], {}))


def files(folder):
    """What a folder holds, but for the lock, which names its last holder."""
    held = [path for path in folder.rglob("*") if path.is_file() and path.name != "lock"]
    return {str(path.relative_to(folder)): path.read_bytes() for path in held}


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """The small experiment."""
    file = runs.small(tmp_path_factory.mktemp("config"))
    return read(file, keywords={"steps": STEPS}).experiment


@pytest.mark.medium
@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (of_other_workers, r"batch\['x'\] has shape"),
        (without_a_loss, "expected one floating-point number"),
    ],
)
def test_a_resumed_run_that_is_rejected_leaves_all_as_it_was(tmp_path, made, spoil, reason):
    folder, task = tmp_path / "run", made.task
    jd.train(made, folder, log=lambda line: None)
    # It would go on at 14, set step 16 aside, and drop the lines after 14.
    (folder / "checkpoints" / "16" / "about" / "metadata").write_text("damaged")
    before = files(folder)
    with pytest.raises(jd.Refused, match=reason):
        jd.train(dataclasses.replace(made, task=spoil(task)), folder, resume="force", verbose=False)
    assert files(folder) == before


def test_a_new_run_that_is_rejected_leaves_nothing(tmp_path, made):
    task = without_a_loss(made.task)
    with pytest.raises(jd.Refused):
        jd.train(dataclasses.replace(made, task=task), tmp_path / "run", log=lambda line: None)
    assert not files(tmp_path)


def test_a_trace_behind_a_url_is_rejected_before_the_run_has_a_record(tmp_path, made):
    with pytest.raises(jd.Refused, match="traces are only written to a local folder"):
        jd.train(dataclasses.replace(made, profile=(1, 2)), f"file://{tmp_path}/run")
    assert "run/experiment.json" not in files(tmp_path)


@pytest.mark.slow
@pytest.mark.essential
def test_a_run_that_cannot_resume_from_another_leaves_no_record(tmp_path, capsys):
    """`--init-from` first puts the state of the other run into the folder."""
    once = """
    inner = jd.data.from_iterable(
        ({"x": x, "y": examples["y"]} for _ in range(8)), workers=workers
    )

    class Spoiled"""
    config = tmp_path / "once.py"
    config.write_text(runs.SMALL.replace("\n    class Spoiled", once))
    given = ["train", str(config), "--workdir"]
    assert main.main([*given, str(tmp_path / "one"), "--steps", "8"]) == 0
    more = ["--steps", "12", "--init-from", str(tmp_path / "one")]
    assert main.main([*given, str(tmp_path / "two"), *more]) == 2
    assert "step 8 was requested" in capsys.readouterr().err
    assert not files(tmp_path / "two")


def test_a_loss_without_a_gradient_leaves_nothing(tmp_path, made):
    """Of a loop whose end depends on its values JAX has no reverse mode: the loss by itself is fine."""

    def loss_fn(params, batch, key):
        loss, aux = made.task.loss_fn(params, batch, key)
        return jax.lax.while_loop(lambda x: x > 1, lambda x: x / 2, loss), aux

    endless = dataclasses.replace(made, save_every=10, task=made.task._replace(loss_fn=loss_fn))
    with pytest.raises(ValueError, match="while_loop"):
        jd.train(endless, tmp_path / "run", log=lambda line: None)
    assert not (tmp_path / "run" / "experiment.json").exists()
