"""A loss that cannot be computed in parts is rejected, and one that only looks so is not."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from jax import lax
from stand_ins.split_losses import (
    BATCH,
    PARAMS,
    N,
    assert_close,
    assert_exact,
    embed,
    errors,
    make_mesh,
    masked,
    predict,
    take_step,
)

import jaxdist as jd
from jaxdist.execution.detectors import split_batches

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]
ALL_REDUCE = jd.all_reduce(optax.sgd(0.1))
COMBINES = "combines different examples"


@pytest.fixture(autouse=True)
def rank_promotion():
    with jax.numpy_rank_promotion("allow"):
        yield


@pytest.fixture
def measurements(monkeypatch):
    results = []
    measure = split_batches.find_false_claims

    def record(*arguments, **options):
        results.append(measure(*arguments, **options))
        return results[-1]

    monkeypatch.setattr(split_batches, "find_false_claims", record)
    return results


def encode(params, batch):
    return predict(params, batch).sum(1)


def clip(params, batch):
    logits = encode(params, batch) @ params["table"][batch["labels"]].sum(1).T
    labels = jnp.arange(len(logits))
    return optax.softmax_cross_entropy_with_integer_labels(
        logits.astype(jnp.float32), labels
    ).mean()


def cox(params, batch):
    risks = encode(params, batch).sum(1)
    return (lax.cumlogsumexp(risks) - risks).mean()


def along_time(params, batch):
    x = embed(params, batch)
    return lax.scan(lambda h, x: (jnp.tanh(h @ params["head"] + x), h), x[0] * 0, x)[1].mean()


def halves(params, batch):
    real, fake = jnp.split(encode(params, batch), 2)
    return real.mean() - fake.mean()


def sinkhorn(params, batch):
    def normalize(_, shares):
        shares /= shares.sum(0)
        return shares / shares.sum(1, keepdims=True)

    logits = encode(params, batch)
    targets = lax.fori_loop(0, 3, normalize, jnp.exp(lax.stop_gradient(logits)))
    return optax.softmax_cross_entropy(logits, targets).mean()


INTERACTING = {
    "CLIP": clip,
    "SimCLR": lambda p, b: optax.losses.ntxent(
        jnp.concatenate([predict(p, b)[:, 0], predict(p, b)[:, 1]]),
        jnp.tile(jnp.arange(len(b["mask"])), 2),
    ),
    "Cox": cox,
    "cut along time": along_time,
    "two halves": halves,
    "first example": lambda p, b: errors(p, b)[0].mean(),
    "neighbors": lambda p, b: masked(p, b | {"labels": jnp.roll(b["labels"], 1, 0)}),
    "hardest tokens": lambda p, b: lax.top_k(errors(p, b).ravel(), N)[0].mean(),
    "median": lambda p, b: jnp.median(errors(p, b)),
}


def dropout(key, x):
    return x * jax.random.bernoulli(key, 0.5, x.shape)


def mixup(params, batch, key):
    order = jax.random.permutation(key, len(batch["mask"]))
    states = 0.7 * embed(params, batch) + 0.3 * embed(params, batch)[order]
    return jnp.square(states @ params["head"]).mean()


def siamese(params, batch, key):
    both = jnp.concatenate([batch["tokens"], batch["labels"]])
    first, second = jnp.split(dropout(key, predict(params, {"tokens": both})), 2)
    return jnp.square(first - second).mean()


def time_major(params, batch, key):
    x = (embed(params, batch).swapaxes(0, 1).reshape(-1, N) @ params["head"]).reshape(N, -1, N)
    return jax.nn.logsumexp(jnp.einsum("sbd,tbd->bst", x, x), -1).mean()


def cancelling(params, batch, key):
    pairs = (errors(params, batch)[::2] - errors(params, batch)[1::2]).astype(jnp.float32)
    return (jnp.tanh(pairs) + 1e4).mean() - (jnp.sin(pairs) + 1e4).mean()


SEPARATE = {
    "mixup": mixup,
    "siamese": siamese,
    "time-major": time_major,
    "adjacent pairs": cancelling,
    "diagonal": lambda p, b, key: jnp.diag(encode(p, b) @ embed(p, b)[:, 0].T).mean(),
    "a number in every row": lambda p, b, key: errors(p, b).mean() * b["mask"][0, 0],
}


@pytest.mark.parametrize("name", INTERACTING)
def test_a_loss_whose_examples_interact_is_rejected(name):
    with pytest.raises(jd.Refused, match=COMBINES) as caught:
        take_step(INTERACTING[name], workers=2, accumulate=2)
    assert "with workers=2 and accumulate=2 the batch has 4 parts" in str(caught.value)
    assert "write jd.execute without workers=2, on global batches, and accumulate=1" in str(
        caught.value
    )


@pytest.mark.parametrize(
    "options",
    [
        {"worker_axis": "data"},
        {"accumulate": 16},
        {"accumulate": 2, "compute_dtype": jnp.bfloat16},
        {"workers": 4, "reproducible": True},
    ],
    ids=str,
)
def test_a_contrastive_loss_is_rejected_however_its_batch_is_split(options):
    with pytest.raises(jd.Refused, match=COMBINES):
        take_step(clip, **options)


def test_a_rejection_repeats_and_leaves_the_state_intact():
    trainer = jd.execute(ALL_REDUCE, cox, mesh=make_mesh(1), accumulate=2)
    state = trainer.init(PARAMS)
    for _ in range(2):
        with pytest.raises(jd.Refused, match=COMBINES):
            trainer.step(state, BATCH)
    np.testing.assert_array_equal(trainer.readout(state)["head"], PARAMS["head"])


def test_a_contrastive_loss_is_rejected_inside_the_users_jit():
    trainer = jd.execute(ALL_REDUCE, clip, mesh=make_mesh(1), accumulate=2)
    with pytest.raises(jd.Refused, match=COMBINES):
        jax.jit(trainer.step)(trainer.init(PARAMS), BATCH)


def test_what_is_certain_is_rejected_from_shapes():
    for loss_fn, reason in ((INTERACTING["median"], COMBINES), (sinkhorn, "again and again")):
        trainer = jd.execute(ALL_REDUCE, loss_fn, accumulate=2)
        with pytest.raises(jd.Refused, match=reason):
            trainer.check(trainer.abstract_state(PARAMS), BATCH)


def test_the_suggested_fixes_end_the_rejection():
    assert_exact(clip)
    take_step(clip, accumulate=2, allow="split_batch")
    take_step(clip, workers=2, algorithm=jd.local_sgd(optax.sgd(0.1), period=4))
    take_step(along_time, {"tokens": BATCH["tokens"]}, accumulate=2, batch_axes=1)


@pytest.mark.parametrize("dtype", [None, pytest.param(jnp.bfloat16, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", SEPARATE)
def test_a_mean_over_separate_examples_passes_the_measurement(name, dtype, measurements):
    take_step(SEPARATE[name], workers=2, accumulate=2, compute_dtype=dtype)
    assert measurements == [[]]


def test_a_transformer_with_a_masked_mean_needs_no_measurement(measurements):
    def loss_fn(params, batch, key):
        def layer(x, weights):
            x += nn.dot_product_attention(*[x[:, :, None]] * 3)[:, :, 0]
            return dropout(key, jax.nn.gelu(x.reshape(-1, N) @ weights)).reshape(x.shape), None

        x, _ = lax.scan(jax.checkpoint(layer), embed(params, batch), jnp.stack([*params.values()]))
        losses = optax.softmax_cross_entropy_with_integer_labels(x, batch["labels"])
        return losses.mean(where=batch["mask"] > 0)

    take_step(loss_fn, workers=2, accumulate=2)
    assert measurements == []


def test_a_layer_of_zeros_does_not_hide_an_interaction():
    with pytest.raises(jd.Refused, match=COMBINES):
        take_step(INTERACTING["neighbors"], params=PARAMS | {"head": 0 * PARAMS["head"]}, workers=2)


def test_a_start_at_the_reference_model_does_not_hide_pairs_from_two_halves():
    def dpo(params, batch):
        reference = jax.tree.map(jnp.asarray, PARAMS)
        chosen, rejected = jnp.split((errors(reference, batch) - errors(params, batch)).sum(1), 2)
        return -jax.nn.log_sigmoid(0.1 * (chosen - rejected)).mean()

    with pytest.raises(jd.Refused, match=COMBINES):
        take_step(dpo, accumulate=2)


class Encoder(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.first = nnx.Linear(N, N, rngs=rngs)
        self.norm = nnx.BatchNorm(N, rngs=rngs)
        self.last = nnx.Linear(N, N, rngs=rngs)
        self.dropout = nnx.Dropout(0.3, rngs=rngs)
        self.queue = nnx.BatchStat(jnp.zeros((16, N)))

    def __call__(self, x):
        return self.last(self.dropout(jnp.tanh(self.norm(self.first(x)))))


def train_encoder(loss_fn, **options):
    trainer = jd.execute(ALL_REDUCE, loss_fn, mesh=make_mesh(), **options)
    trainer.step(trainer.init(Encoder()), np.asarray(embed(PARAMS, BATCH).sum(1)))


def test_batch_normalization_is_no_interaction_and_hides_none(measurements):
    train_encoder(lambda model, x: model(x)[jnp.arange(len(x)), x.argmax(1)].mean(), accumulate=2)
    assert measurements == [[]]
    with pytest.raises(jd.Refused, match=COMBINES):
        train_encoder(lambda model, x: jax.nn.logsumexp(model(x) @ x.T, 1).mean(), accumulate=2)


def test_batch_normalization_of_a_single_example_is_rejected():
    with pytest.raises(jd.Refused, match="16 parts of a single example"):
        train_encoder(lambda model, x: model(x).mean(), accumulate=16)


def test_state_that_microbatches_would_average_is_rejected():
    def loss_fn(model, x):
        model.queue[...] = lax.dynamic_update_slice(model.queue[...], x, (0, 0))
        return model(x).mean()

    with pytest.raises(jd.Refused, match="updates the model's state .* optax.MultiSteps"):
        train_encoder(loss_fn, accumulate=2)
    train_encoder(loss_fn, worker_axis="data")


def test_a_median_among_the_metrics_is_rejected_unless_it_is_declared():
    def report(declare):
        return lambda p, b: (masked(p, b), {"typical": declare(jnp.median(errors(p, b)))})

    with pytest.raises(jd.Refused, match=r"aux\['typical'\], .* return jd.metrics.Rows"):
        take_step(report(lambda x: x), workers=2)
    take_step(report(jd.metrics.Mean), workers=2)


def test_a_worker_with_a_single_example_may_index_it():
    gradient, _ = take_step(INTERACTING["first example"], workers=16)
    assert_close(gradient, jax.grad(lambda params: errors(params, BATCH).mean())(PARAMS))


def test_a_batch_of_graphs_is_not_cut():
    def loss_fn(params, graph):
        messages = (graph["nodes"] @ params["head"])[graph["senders"]]
        return jnp.square(jax.ops.segment_sum(messages, graph["receivers"], 8)).mean()

    senders, receivers = np.random.default_rng(0).integers(8, size=(2, 2, 6), dtype=np.int32)
    graphs = {"nodes": BATCH["mask"].reshape(2, 8, N), "senders": senders, "receivers": receivers}
    trainer = jd.execute(ALL_REDUCE, loss_fn, workers=2)
    _, metrics = trainer.step(trainer.init(PARAMS), graphs)
    np.testing.assert_allclose(
        metrics["loss"], jax.vmap(loss_fn, (None, 0))(PARAMS, graphs).mean(), 1e-6
    )


def test_private_data_are_not_measured(measurements):
    algorithm = jd.federated(jd.privacy.clipped(optax.sgd(0.1), norm=1.0), local_steps=1)
    take_step(cox, algorithm=algorithm, workers=2, accumulate=2)
    assert measurements == []
