"""Programs with the habits of public examples train as on one device, in a loop and in a run."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

import jaxdist as jd

pytestmark = [
    pytest.mark.usefixtures("standard_promotion"),
    pytest.mark.filterwarnings("error::jaxdist.ResultWarning"),
]

STEPS = 3
SGD = optax.sgd(0.05)
X = np.random.default_rng(0).normal(size=(8, 4))  # NumPy makes float64.
LABELS = X.argmax(1)
MATRIX = np.random.default_rng(1).normal(0, 0.5, (4, 4)).astype(np.float32)
cross_entropy = optax.softmax_cross_entropy_with_integer_labels


def returned_logits():
    def loss_fn(model, batch):
        logits = model(batch["x"])
        return cross_entropy(logits, batch["label"]).mean(), logits

    return nnx.Linear(4, 4, rngs=nnx.Rngs(0)), loss_fn, {"x": X, "label": LABELS}


def penalty_and_tuple_batch():
    layer = nn.Dense(4)

    def loss_fn(variables, batch):
        x, labels = batch
        logits = layer.apply(variables, x)
        penalty = sum(jnp.sum(w**2) for w in jax.tree.leaves(variables) if w.ndim > 1)
        loss = cross_entropy(logits, labels).sum() / labels.size + 0.01 * penalty
        return loss, {"loss": loss, "logits": logits, "hits": (logits.argmax(1) == labels).sum()}

    return layer.init(jax.random.key(0), X), loss_fn, (X, LABELS)


def padding_mask():
    def loss_fn(table, tokens):
        mask = tokens[:, 1:] > 0
        return (cross_entropy(table[tokens[:, :-1]], tokens[:, 1:]) * mask).sum() / mask.sum()

    return MATRIX, loss_fn, np.tril(1 + X.argsort(1) % 3)


def time_major_recurrence():
    def loss_fn(w, sequences):
        last, _ = jax.lax.scan(lambda h, x: (jnp.tanh(h @ w + x), None), sequences[0], sequences)
        return (last**2).mean()

    return MATRIX, loss_fn, np.stack([X, -X, X**2])


def contrastive_pairs():
    def loss_fn(w, x):
        return cross_entropy(x @ w @ x.T, jnp.arange(len(x))).mean()

    return MATRIX, loss_fn, X


def whole_graph():
    def loss_fn(w, graph):
        messages = (graph["nodes"] @ w)[graph["senders"]]
        return jax.ops.segment_sum(messages**2, graph["receivers"], 8)[0].sum()

    edges = np.arange(13)
    return (
        MATRIX,
        loss_fn,
        {"nodes": X, "senders": edges % 8, "receivers": edges % 5, "edges": None},
    )


PROGRAMS = (
    returned_logits,
    penalty_and_tuple_batch,
    padding_mask,
    time_major_recurrence,
    contrastive_pairs,
    whole_graph,
)


def assert_trained_as_on_one_device(trained, program):
    model, loss_fn, batch = program()
    gradient = jax.jit(jax.grad(lambda *arguments: jax.tree.leaves(loss_fn(*arguments))[0]))
    for _ in range(STEPS):
        model = jax.tree.map(lambda w, g: w - 0.05 * g, model, gradient(model, batch))
    for actual, expected in zip(jax.tree.leaves(trained), jax.tree.leaves(model), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.medium
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_works_in_a_loop(program):
    model, loss_fn, batch = program()
    trainer = jd.execute(jd.all_reduce(SGD), loss_fn, workers=1, spread_examples=True)
    state = trainer.init(model)
    for _ in range(STEPS):
        state, _ = trainer.step(state, jd.data.shard_batch(batch, 1))
    assert_trained_as_on_one_device(trainer.readout(state), program)


@pytest.mark.medium
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_works_in_a_run(program, tmp_path):
    model, loss_fn, batch = program()
    stream = jd.data.from_iterable(lambda epoch: [batch], workers=1)
    experiment = jd.Experiment(
        algorithm=jd.all_reduce(SGD),
        task=jd.tasks.Task(init=lambda key: model, loss_fn=loss_fn, stream=stream),
        steps=STEPS,
        workers=1,
        writers=[],
        execution=jd.Execution(spread_examples=True),
    )
    assert_trained_as_on_one_device(jd.train(experiment, tmp_path, verbose=False).model, program)
