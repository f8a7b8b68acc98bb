"""Sites agree on what their inputs and outputs mean, or one of them is rejected."""

import dataclasses

import numpy as np
import optax
import pytest
from support import joint_jobs
from support.joint_jobs import PERIOD

import jaxdist as jd
from jaxdist.sites.exchange import sketches
from jaxdist.sites.identity.task_signature import describe_meaning
from jaxdist.utils.policies import other_sketches

ALGORITHM = jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=PERIOD)


def site(root, number, **fields):
    """Trains a site that waits for nobody, with other fields in its task."""
    joint = jd.Joint(root / "joint", site=number, sites=2, deadline_seconds=0, min_sites=1)
    made = joint_jobs.experiment(ALGORITHM, steps=PERIOD, joint=joint)
    made = dataclasses.replace(made, task=made.task._replace(**fields))
    return jd.train(made, root / str(number), log=lambda line: None)


@pytest.mark.medium
def test_a_site_with_other_task_metadata_is_rejected_with_its_name(tmp_path):
    site(tmp_path, 0, meaning={"classes": ["cat", "dog"], "mean": np.arange(99.0)})
    with pytest.raises(jd.Refused, match='classes: another value there, and .*"dog", "cat".* here'):
        site(tmp_path, 1, metadata={"classes": ["dog", "cat"], "mean": [*range(99)]})
    with pytest.raises(jd.Refused, match="task's mean.*99 entries"):
        site(tmp_path, 1, meaning={"classes": ("cat", "dog"), "mean": [*range(98), 0]})
    with pytest.raises(
        jd.Refused, match="other sites declare classes; only this site declares kinds"
    ):
        site(tmp_path, 1, meaning={"kinds": ["cat", "dog"], "mean": np.arange(99.0)})
    assert not (tmp_path / "1").exists()


def test_equal_values_mean_the_same_in_any_container():
    def texts(**meaning):
        return describe_meaning(jd.tasks.Task(None, None, None, meaning=meaning))

    assert texts(a={"x": 1, "y": (2.0, 0.5)}) == texts(a={"y": np.float32([2, 0.5]), "x": 1})
    with pytest.raises(jd.Refused, match=r"meaning\['tokenizer'\] holds a object"):
        texts(tokenizer=object())


@pytest.mark.slow
@pytest.mark.essential
def test_a_site_with_other_frozen_or_initial_weights_is_rejected(tmp_path):
    base = np.random.default_rng(0).normal(size=(20, 20)).astype(np.float32)

    def trained(number, weights, first=(1, 2)):
        def loss(x, batch, key):
            return joint_jobs.loss(x["w"] * x["base"][0, :2], batch, key)

        model = {"w": np.float32(first), "base": weights}
        return site(tmp_path, number, init=lambda key: model, loss_fn=loss, frozen="base")

    trained(0, base)
    with pytest.raises(jd.Refused, match=r"other frozen weights or constants .* \(base\)"):
        trained(1, base.T)
    with pytest.raises(jd.Refused, match=r"begins with other parameters .* \(w\)"):
        trained(1, base, first=(2, 1))


def test_sketches_tell_arrays_apart_but_not_their_last_digits():
    x = np.random.default_rng(0).normal(size=(300, 300)).astype(np.float32)
    huge = np.where(x > 0, np.finfo(np.float32).min, 0).astype(np.float32)
    mask = np.where(x > 0, -np.inf, x).astype(np.float32)
    changed = x.copy()
    changed[5, 7] += 1

    def is_same(*pair):
        return not other_sketches(*({"x": sketches._sketch(y, False).tolist()} for y in pair))

    assert all(
        is_same(y, np.nextafter(y, 0, where=np.isfinite(y), out=y.copy())) for y in (x, mask, huge)
    )
    assert not any(
        is_same(*pair) for pair in ((x, changed), (x, 2 * x), (mask, mask.T), (huge, huge.T))
    )
