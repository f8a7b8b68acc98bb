"""What a script for one device has works with a trainer, or gets the line to write."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState
from support.call_forms import in_every_form

import jaxdist as jd

X = np.arange(16, dtype=np.float32).reshape(8, 2) / 16
LABELS = [0, 1, 1, 0, 1, 1, 1, 0]
WEIGHTS = np.float32([1, -2])
SGD = optax.sgd(0.5)


class Tensor:
    """Has what the tensors of PyTorch and TensorFlow have in common."""

    def __init__(self, array):
        self.shape = array.shape
        self.numpy = lambda: array


def loss_fn(weights, batch, key):
    errors = batch["x"] @ weights - batch["label"].astype(float)
    return batch["scale"] * jnp.mean(errors**2), {}


def expected_weights(scales):
    weights = WEIGHTS.astype(np.float64)
    for scale in scales:
        weights -= 0.5 * scale * 2 * X.T @ (X @ weights - LABELS) / len(X)
    return weights


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("is_sharded_by_hand", [False, True])
def test_tensors_lists_and_changing_numbers_give_the_step_of_the_whole_batch(
    workers, is_sharded_by_hand
):
    trainer = jd.execute(jd.all_reduce(SGD), loss_fn, workers=workers)
    state = trainer.init(WEIGHTS)
    for scale in (1.0, 0.5, 0.25):
        batch = jd.data.shard_batch({"x": Tensor(X), "label": LABELS, "scale": scale}, workers)
        if is_sharded_by_hand:
            batch = {"x": Tensor(batch["x"]), "label": batch["label"].tolist(), "scale": scale}
        state, _ = trainer.step(state, batch)
    np.testing.assert_allclose(trainer.readout(state), expected_weights([1, 0.5, 0.25]), 1e-5)


def test_a_number_is_repeated_for_each_of_several_steps():
    trainer = jd.execute(jd.all_reduce(SGD), loss_fn, workers=4)
    batch = jd.data.shard_batch({"x": X, "label": LABELS}, 4)
    batches = jax.tree.map(lambda leaf: np.stack([leaf] * 3), batch)
    state, _ = trainer.steps(trainer.init(WEIGHTS), {**batches, "scale": 0.5})
    np.testing.assert_allclose(trainer.readout(state), expected_weights([0.5] * 3), 1e-5)


@pytest.mark.interop
@pytest.mark.medium
def test_the_batches_of_a_data_loader_train_and_are_evaluated(tmp_path):
    torch = pytest.importorskip("torch")
    examples = {"x": torch.tensor(X), "label": torch.tensor(LABELS), "scale": torch.ones(8)}
    rows = torch.utils.data.TensorDataset(examples["x"].bfloat16(), examples["label"])
    (batch,) = torch.utils.data.DataLoader(rows, 8)
    x, label = jd.data.shard_batch(batch, 2)
    assert (x.dtype, x.reshape(8, 2).tolist()) == (jnp.bfloat16, X.tolist())
    assert label.tolist() == [LABELS[:4], LABELS[4:]]

    def measure(weights, batch):
        return {"output": batch["x"] @ weights}

    task = jd.tasks.Task(
        init=lambda key: WEIGHTS,
        loss_fn=lambda weights, batch, key: loss_fn(weights, {**batch, "scale": 1.0}, key),
        stream=jd.data.from_iterable([examples], workers=2),
        evaluations={
            "tensors": jd.tasks.evaluation.mean(measure, examples, batch_size=3),
            "function": jd.tasks.evaluation.mean(measure, lambda: [examples]),
        },
    )
    experiment = jd.Experiment(algorithm=jd.all_reduce(SGD), task=task, steps=1, workers=2)
    last = jd.train(experiment, tmp_path, verbose=False).last
    expected = np.mean(X @ expected_weights([1]))
    np.testing.assert_allclose([last["tensors/output"], last["function/output"]], expected, 1e-5)


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        ({"x": X[:6]}, "6 examples, which 4 workers cannot share evenly.*drop_last=True"),
        ({"x": X, "classes": WEIGHTS}, "lengths .*classes.*batch_axes="),
        ({"x": X, "path": ["a.jpg"] * 8}, r"batch\['path'\]\[0\] is a str"),
        ({"tokens": [[1, 2], [3], [4], [5]]}, "lists of different lengths.*pad"),
    ],
)
def test_a_batch_that_cannot_be_sharded_gets_the_cause(batch, message):
    with pytest.raises(jd.Refused, match=message):
        jd.data.shard_batch(batch, 4)


@in_every_form
def test_the_bundles_of_flax_get_the_line_to_write(form):
    train_state = TrainState.create(apply_fn=None, params={"w": WEIGHTS}, tx=SGD)
    optimizer = nnx.Optimizer(nnx.Linear(1, 1, rngs=nnx.Rngs(0)), SGD, wrt=nnx.Param)
    trainer = form.execute(jd.all_reduce(train_state.tx), loss_fn, workers=2)

    with pytest.raises(jd.Refused, match=r"pass train_state\.params"):
        trainer.init(train_state)
    with pytest.raises(jd.Refused, match=r"jd\.all_reduce\(train_state\.tx\)"):
        form.execute(train_state, loss_fn, workers=2)
    for bundle in (train_state, optimizer):
        with pytest.raises(jd.Refused, match=r"^inner is a \w+, .* its attribute tx$"):
            jd.all_reduce(bundle)


@pytest.mark.slow
@pytest.mark.essential
def test_the_line_for_a_compressor_in_federated_gives_fedavg():
    compressor = jd.compress.cast(jnp.float32)
    line = r"jd\.diloco\(inner, optax\.sgd\(1\.0\), period=2, compressor=\.\.\.\)"
    for name in ("compressor", "outer", "reducer"):
        with pytest.raises(jd.Refused, match=line):
            jd.federated(SGD, local_steps=2, **{name: compressor})

    batch = jd.data.shard_batch({"x": X, "label": LABELS, "scale": 1.0}, 4)
    results = []
    for algorithm in (
        jd.federated(SGD, local_steps=2),
        jd.diloco(SGD, optax.sgd(1.0), period=2, compressor=compressor),
    ):
        trainer = jd.execute(algorithm, loss_fn, workers=4)
        state = trainer.init(WEIGHTS)
        for _ in range(4):
            state, _ = trainer.step(state, batch)
        results.append(trainer.readout(state))
    np.testing.assert_allclose(*results, 1e-6)
