"""An ending that nobody has planned saves the steps, and says how to continue without losing them."""

import errno

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.errors import NoRoom
from jaxdist.run.loop import overwrite
from jaxdist.storage import paths

pytestmark = pytest.mark.usefixtures("standard_promotion")
LONELY_SITE = """
import jax.numpy as jnp, numpy as np, optax, jaxdist as jd

def experiment():
    stream = jd.data.Stream(np.ones(4, np.float32), [[0, 1], [2, 3]], batch_size=1, seed=0)
    return jd.Experiment(
        algorithm=jd.local_sgd(optax.sgd(0.1), period=1),
        task=jd.tasks.Task(lambda key: jnp.zeros(()), lambda w, x: (w * x).mean(), stream),
        steps=2,
        workers=2,
        writers=(),
        joint=jd.Joint("shared", site=0, sites=2, deadline_seconds=0.1),
    )
"""


class FailingBatches:
    workers = 1

    def batch(self, step):
        if step == 30:
            raise OSError("the disk has gone")
        return np.ones((1, 2), np.float32)


@pytest.mark.medium
def test_a_stacked_sweep_saves_before_an_error_ends_it(tmp_path):
    def experiment(*, rate: float = 0.1):
        task = jd.tasks.Task(
            lambda key: jnp.zeros(()), lambda w, x: jnp.mean((w - x) ** 2), FailingBatches()
        )
        algorithm = jd.all_reduce(optax.sgd(rate))
        return jd.Experiment(algorithm=algorithm, task=task, steps=50, workers=1, save_every=99)

    with pytest.raises(OSError, match="the disk has gone"):
        jd.sweep(experiment, tmp_path, values={"rate": [0.1, 0.2]}, verbose=False)
    for name in ("rate=0.1", "rate=0.2"):
        assert jd.checkpoint.steps(tmp_path / name / "checkpoints") == [30]


@pytest.mark.medium
def test_a_site_that_waits_in_vain_exits_with_75(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "lonely.py").write_text(LONELY_SITE)
    assert main.main(["train", "lonely.py", "--workdir", "run"]) == 75
    error = capsys.readouterr().err
    assert "site 1 did not come" in error.splitlines()[-1]
    assert "Traceback" not in error


@pytest.mark.parametrize("resume", ["auto", "overwrite"])
def test_the_advice_to_run_again_does_not_overwrite(resume):
    with pytest.raises(NoRoom) as caught, overwrite.guard_advice(resume):
        raise NoRoom("run the same command again")
    assert ('leave out resume="overwrite"' in str(caught.value)) == (resume == "overwrite")


def test_a_full_disk_is_not_answered_with_an_empty_folder(tmp_path, monkeypatch):
    def fail(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(type(tmp_path), "mkdir", fail)
    with pytest.raises(jd.Refused, match="free some space, or move this folder"):
        paths.check_writable(tmp_path / "run")
