"""A large run evaluates without a copy of the workers' parameters, and says what it needs."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.run import memory

X = np.random.default_rng(0).normal(size=(16, 250)).astype(np.float32)


def errors(w, x):
    return {"error": (x @ w - 1) ** 2}


@pytest.mark.slow
@pytest.mark.essential
def test_a_large_run_evaluates_like_a_small_one_and_announces_its_memory(tmp_path, monkeypatch):
    task = jd.tasks.Task(
        init=lambda key: jnp.zeros(250),
        loss_fn=lambda w, x, key: (errors(w, x)["error"].mean(), {}),
        stream=jd.data.Stream(X, np.arange(16).reshape(4, 4), batch_size=2, seed=0),
        evaluations={"test": jd.tasks.evaluation.mean(errors, X, better="lower")},
    )
    algorithm = jd.gossip(optax.sgd(0.001), jd.topology.ring(4))
    experiment = jd.Experiment(algorithm=algorithm, task=task, steps=3, workers=4, writers=())
    lines = []
    small = jd.train(experiment, tmp_path / "small", log=lines.append).last
    assert not any(line.startswith("memory") for line in lines)
    monkeypatch.setattr(memory, "SMALL_BYTES", 0)
    large = jd.train(experiment, tmp_path / "large", log=lines.append).last
    assert small["test/worst_error"] > small["test/error"]
    for name in ("test/error", "test/worst_error", "consensus_distance"):
        assert large[name] == pytest.approx(small[name], rel=1e-6)
    (line,) = (line for line in lines if line.startswith("memory"))
    # A model has 1 kB. An export reads those of four workers, and holds their mean twice.
    assert "1.00 kB on each device, and 2.00 kB in an evaluation; up to 4.00 kB on the host" in line
    assert "6.00 kB on one host to export" in line
