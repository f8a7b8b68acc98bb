"""A restart by a launcher does not compute the initial parameters, which its checkpoint replaces."""

import pytest
from support.second_runs import killed_at_first_save

from jaxdist.cli import main
from jaxdist.processes.lifecycle import protocol
from jaxdist.storage.metric_records import read_metrics

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

CONFIG = """
import jax, numpy as np, optax, jaxdist as jd
stored = {"target": 1.0}
def init(key):
    weight = jax.random.normal(key)
    print("traced" if isinstance(weight, jax.core.Tracer) else "computed")
    STATEMENT
    return weight
def experiment(*, steps: int = 2):
    stream = jd.data.Stream(np.arange(8.0, dtype="f"), jd.data.split.iid(8, 2, seed=0), batch_size=2, seed=0)
    loss = lambda w, b, key: (((w * b - stored["target"]) ** 2).mean(), {})
    task = jd.tasks.Task(init=init, loss_fn=loss, stream=stream)
    algorithm = jd.all_reduce(optax.sgd(0.01))
    return jd.Experiment(algorithm=algorithm, task=task, steps=steps, save_every=2, workers=2, writers=())
"""


@pytest.mark.parametrize(
    ("statement", "calls"),
    [("pass", ["traced"]), ("stored['target'] = 2 * weight", ["traced", "computed"])],
    ids=["pure", "stores an array"],
)
def test_a_restart_only_traces_a_pure_init_and_ends_like_an_uninterrupted_run(
    statement, calls, tmp_path, monkeypatch, capsys
):
    def train(name, steps):
        capsys.readouterr()
        assert main.main(["train", "study.py", "--workdir", name, "--steps", str(steps)]) == 0
        return [x for x in capsys.readouterr().out.split() if x in ("traced", "computed")]

    monkeypatch.chdir(tmp_path)
    (tmp_path / "study.py").write_text(CONFIG.replace("STATEMENT", statement))
    train("whole", 4)
    monkeypatch.setenv(protocol.RESTARTS, "1")
    with killed_at_first_save():
        train("restarted", 4)
    assert "computed" in capsys.readouterr().out.split()  # there is no checkpoint yet
    assert train("restarted", 4) == calls
    whole, restarted = (
        [x["loss"] for x in read_metrics(tmp_path / run)] for run in ("whole", "restarted")
    )
    assert len(whole) == 4
    assert restarted == whole
