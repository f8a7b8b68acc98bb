"""A label without a logit is rejected, wherever it is in the data."""

from functools import partial

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd

pytestmark = pytest.mark.usefixtures("standard_promotion")


class Batches:
    workers = 1

    def batch(self, step):
        return {"label": np.full((1, 2), -1 if step == 3 else 0, np.int32)}


def train(stream, folder):
    task = jd.tasks.Task(
        lambda key: jnp.zeros(3),
        lambda w, batch: w[batch["label"]].mean(),
        stream,
        check=partial(jd.data.check_batch, classes=3),
    )
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=6, writers=()
    )
    jd.train(experiment, folder, verbose=False)


@pytest.mark.parametrize(("label", "shards"), [(-1, ()), (3, [np.arange(50)])])
def test_examples_in_memory_are_checked_before_the_first_step(label, shards, tmp_path):
    make_stream = partial(jd.data.Stream, shards=shards, batch_size=1)
    row = int(make_stream(np.arange(50)).batch(40).item())
    labels = np.zeros(50, np.int32)
    labels[row] = label
    with pytest.raises(jd.Refused, match=rf"examples\['label'\] holds {label} at \[{row}\]"):
        train(make_stream({"label": labels}), tmp_path)


@pytest.mark.medium
def test_any_other_stream_is_checked_at_each_step(tmp_path):
    with pytest.raises(jd.Refused, match=r"step 4: batch\['label'\] holds -1"):
        train(Batches(), tmp_path)
