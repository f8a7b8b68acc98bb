"""Recipes for users whose metrics are their own: sums, rows, and examples that each worker keeps."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from recipe_checks import WORKERS, cross_entropy, digit_stream, scaled
from sklearn.metrics import roc_auc_score

import jaxdist as jd
from jaxdist.data import digits
from jaxdist.models import MLP
from jaxdist.run.evaluation.evaluate import evaluator_of
from jaxdist.run.experiment import trainer_of


@pytest.mark.slow
def test_the_recipe_for_a_task_with_three_evaluations_works():
    model, data, stream = MLP(features=(32, 10)), digits.load(), digit_stream()
    train = {"image": data.train_images, "label": data.train_labels}
    test = {"image": data.test_images, "label": data.test_labels}

    def loss_fn(params, batch, key):
        return cross_entropy(model.apply(params, scaled(batch["image"])), batch["label"]), {}

    # A number an example; each is averaged over all of them.
    def of_each(params, batch):
        logits = model.apply(params, scaled(batch["image"]))
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
        return {"accuracy": logits.argmax(-1) == batch["label"], "loss": losses}

    # No mean: a row an example, on the devices, and a metric of all rows, on the host.
    def is_nine(params, batch, key):
        return {"score": model.apply(params, scaled(batch["image"]))[:, 9], "label": batch["label"]}

    def auc(rows):
        return {"auc": roc_auc_score(rows["label"] == 9, rows["score"])}

    # Each worker's own examples, which no other sees: leaves [workers, examples, ...].
    local_examples = {
        name: np.stack([x[shard[:128]] for shard in stream.shards]) for name, x in train.items()
    }
    ends = {"accuracy": "higher", "loss": "lower"}
    task = jd.tasks.Task(
        init=lambda key: model.init(key, jnp.zeros((1, 8, 8, 1))),
        loss_fn=loss_fn,
        stream=stream,
        evaluations={
            "test": jd.tasks.evaluation.mean(of_each, test, better=ends, batch_size=128),
            "nines": jd.tasks.Evaluation(
                batches=jd.tasks.evaluation.batched(test, 128),
                measure=is_nine,
                merge="stack",
                compute=auc,
                better="higher",
                every=500,
            ),
            "own": jd.tasks.evaluation.mean(of_each, local_examples, better=ends, per_worker=True),
        },
    )

    algorithm = jd.local_sgd(optax.sgd(0.1, momentum=0.9), period=8)
    made = jd.Experiment(algorithm=algorithm, task=task, steps=21, workers=8)
    trainer = trainer_of(made)
    params = task.init(jax.random.key(0))
    state = trainer.init(params)
    for step in range(21):
        state, _ = trainer.step(state, stream.batch(step))
    scores = evaluator_of(made, trainer).measure(state, [*task.evaluations])
    readout = jax.device_get(trainer.readout(state))
    logits = np.asarray(jax.jit(model.apply)(readout, test["image"] / np.float32(16)))
    expected = np.mean(logits.argmax(-1) == test["label"])
    assert scores["test/accuracy"] == pytest.approx(expected, abs=1 / 360 + 1e-6)
    assert scores["nines/auc"] == pytest.approx(
        roc_auc_score(test["label"] == 9, logits[:, 9]), abs=0.01
    )
    # Workers that see a digit or two only, five steps after they met: each does well on its own.
    assert scores["own/worst_accuracy"] > scores["test/worst_accuracy"] + 0.2
    assert scores["test/worst_loss"] > scores["test/loss"]


@pytest.mark.slow
def test_the_recipe_for_lottery_ticket_works(standard_promotion):
    workers = WORKERS
    stream, test = digit_stream(), jd.data.digits.load()
    model = jd.models.MLP()

    def logits_of(params, images):
        return model.apply({"params": params}, scaled(images))

    def loss_fn(params, batch, key):
        return cross_entropy(logits_of(params, batch["image"]), batch["label"]), {}

    def trained(trainer, state, steps):
        state, _ = trainer.steps(state, stream.batches(0, steps))
        return state

    algorithm = jd.all_reduce(optax.sgd(0.1, momentum=0.9))
    trainer = jd.execute(algorithm, loss_fn, workers=workers)
    params = model.init(jax.random.key(0), jnp.zeros((1, 8, 8, 1)))["params"]
    state = trained(trainer, trainer.init(params), 40)
    early = jax.device_get(trainer.readout(state))
    dense = jax.device_get(trainer.readout(trained(trainer, state, 200)))

    kept = jax.tree.map(
        lambda x: jnp.abs(x) >= jnp.quantile(jnp.abs(x), 0.9 if x.ndim > 1 else 0.0), dense
    )

    def ticket_loss(params, batch, key):
        return loss_fn(jax.tree.map(jnp.multiply, params, kept), batch, key)

    trainer = jd.execute(algorithm, ticket_loss, workers=workers)
    state = trainer.init(jax.tree.map(jnp.multiply, early, kept))

    ticket = jax.device_get(trainer.readout(trained(trainer, state, 200)))
    for name, layer in ticket.items():
        assert 0.89 < np.mean(layer["kernel"] == 0) < 0.91, name
    accuracy = np.mean(logits_of(ticket, test.test_images).argmax(-1) == test.test_labels)
    assert accuracy > 0.9
