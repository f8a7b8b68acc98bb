"""A new site rejects mutable integers that will differ between the sites."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd


@pytest.mark.medium
def test_only_integers_that_follow_the_data_are_rejected(tmp_path, standard_promotion):
    def loss(model, x, key):
        counts = model["counts"]
        updates = {
            "steps": counts["steps"] + 1,
            "positives": counts["positives"] + (x > 0).sum(),
            "as_float": counts["as_float"] + (x > 0).sum(),
        }
        return jnp.mean(model["w"] * x), {"counts": updates}

    counts = {"steps": jnp.int32(0), "positives": jnp.int32(0), "as_float": jnp.float32(0)}
    task = jd.tasks.Task(
        init=lambda key: {"w": jnp.zeros(()), "counts": counts},
        loss_fn=loss,
        stream=jd.data.Stream(np.float32([-1, 1]), [[0], [1]], batch_size=1, seed=0),
        mutable="counts",
    )
    experiment = jd.Experiment(
        algorithm=jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=2),
        task=task,
        steps=2,
        workers=2,
        writers=(),
        joint=jd.Joint(tmp_path / "shared", site=0, sites=1),
    )
    with pytest.raises(jd.Refused, match=r"integers \['counts/positives'\] depend.*float32"):
        jd.train(experiment, tmp_path / "run", verbose=False)
    assert not (tmp_path / "shared" / "joint.json").exists()


@pytest.mark.medium
def test_a_median_of_two_sites_is_rejected(tmp_path, standard_promotion):
    experiment = jd.Experiment(
        algorithm=jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=2, reducer=jd.robust.median()),
        task=jd.tasks.digits(2),
        steps=2,
        workers=2,
        joint=jd.Joint(tmp_path / "shared", site=0, sites=2),
    )
    with pytest.raises(jd.Refused, match="withstands no faulty site among 2"):
        jd.train(experiment, tmp_path / "run", verbose=False)
