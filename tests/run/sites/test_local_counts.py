"""A site names the mutable integers that will differ between the sites."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd


@pytest.mark.medium
def test_only_integers_that_follow_the_data_get_a_warning(tmp_path, standard_promotion):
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
    with pytest.warns(jd.ResultWarning, match=r"integers \['counts/positives'\] depend.*float32"):
        jd.train(experiment, tmp_path / "run", verbose=False)
