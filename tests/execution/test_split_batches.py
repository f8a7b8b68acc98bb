"""The first step measures whether splitting the batch changes the loss or a metric, and warns only then."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import jaxdist as jd
from jaxdist.execution.detectors import split_batches

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]
ALL_REDUCE = jd.all_reduce(optax.sgd(0.1))
LOCAL_SGD = jd.local_sgd(optax.sgd(0.1), period=4)
CHANGED = "is no mean over separate examples"
# All axes have the length of a microbatch, so that no shape tells the examples from the others.
N = 4
RNG = np.random.default_rng(0)
WEIGHTS = RNG.normal(0, 0.5, (N, N)).astype(np.float32)
BATCH = {
    "x": RNG.normal(size=(2, 2 * N, N, N)).astype(np.float32),
    "tokens": RNG.integers(N, size=(2, 2 * N, N), dtype=np.int32),
    "mask": (RNG.random((2, 2 * N, N)) < 0.6).astype(np.float32),
}
GLOBAL_BATCH = jax.tree.map(np.concatenate, BATCH)


@pytest.fixture
def measurements(monkeypatch):
    """The results of all measurements. One that fails would be silent, so here it fails the test."""
    results = []
    errors = []
    measure = split_batches.measure_interactions

    def record(*arguments):
        try:
            results.append(measure(*arguments))
        except Exception as error:
            errors.append(error)
            raise
        return results[-1]

    monkeypatch.setattr(split_batches, "measure_interactions", record)
    yield results
    if errors:
        raise errors[0]


def take_step(loss_fn, batch=BATCH, *, params=WEIGHTS, algorithm=ALL_REDUCE, **options):
    """Returns the warnings of two steps."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", jd.ResultWarning)
        trainer = jd.execute(algorithm, loss_fn, **options)
        state, _ = trainer.step(trainer.init(params), batch)
        trainer.step(state, batch)
    return [str(warning.message) for warning in caught]


def train_mean(loss, **options):
    def loss_fn(w, batch, key):
        arguments = (w, batch, key)[: loss.__code__.co_argcount]
        return jnp.mean(loss(*arguments).astype(jnp.float32))

    return take_step(loss_fn, **{"workers": 2, "accumulate": 2, **options})


def errors(w, batch):
    logits = (batch["x"] @ w).astype(jnp.float32)
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["tokens"])


def masked(w, batch):
    return (errors(w, batch) * batch["mask"]).sum() / batch["mask"].sum()


def embed_images(w, batch):
    x = jax.lax.conv(batch["x"][:, None], w[None, None], (1, 1), "SAME")
    return nn.max_pool(x.transpose(0, 2, 3, 1), (2, 2), (2, 2)).reshape(len(x), -1) @ w


def embed_tokens(w, batch):
    def layer(x, w):
        x = x + nn.dot_product_attention(*[x[:, :, None]] * 3)[:, :, 0]
        return jax.nn.gelu(x.reshape(-1, N) @ w).reshape(x.shape), None

    x, _ = jax.lax.scan(jax.checkpoint(layer), w[batch["tokens"]], jnp.stack([w, w]))
    return x[jnp.arange(len(x)), batch["tokens"].argmax(1)]


def clip(w, batch):
    logits = embed_images(w, batch) @ embed_tokens(w, batch).T
    return optax.softmax_cross_entropy_with_integer_labels(logits, jnp.arange(len(logits)))


def simclr(w, batch):
    views = jnp.concatenate([batch["x"][:, 0], batch["x"][:, 1]]) @ w
    return optax.losses.ntxent(views, jnp.arange(len(views)) % (len(views) // 2))


def hardest_negative(w, batch):
    z = jax.vmap(lambda x: x.sum(0) @ w)(batch["x"])
    return -(jnp.square(z[:, None] - z[None]).sum(-1) + 100 * jnp.eye(len(z))).min(1)


def cox(w, batch):
    risks = embed_images(w, batch).sum(1)
    return jax.lax.cumlogsumexp(risks) - risks


def time_major_attention(w, batch):
    x = (batch["x"].swapaxes(0, 1).reshape(-1, N) @ w).reshape(N, -1, N)
    return jax.nn.logsumexp(jnp.einsum("sbd,tbd->bst", x, x), -1)


def recurrent(w, batch):
    x = batch["x"].swapaxes(0, 1)
    states = jax.lax.scan(lambda h, x: (jnp.tanh(h @ w + x), h), x[0], x)[1]
    return jnp.einsum("sbd,tbd->bst", states, states).max(-1).cumsum(1)


def balance(w, batch):
    shares = jax.nn.softmax((batch["x"] @ w).astype(jnp.float32)).reshape(-1, N)
    load = jax.nn.one_hot(shares.argmax(-1), N).mean(0)
    return errors(w, batch).mean() + 0.01 * N * (load * shares.mean(0)).sum()


def covariance(w, batch):
    features = (batch["x"][:, 0] @ w).astype(jnp.float32)
    return errors(w, batch).mean() + 0.04 * jnp.square(jnp.cov(features.T)).mean()


def along_time(w, batch):
    x = batch["x"]
    return jax.lax.scan(lambda h, x: (jnp.tanh(h @ w + x), h), jnp.zeros_like(x[0]), x)[1]


def dropout(w, batch, key):
    return errors(w, batch | {"x": batch["x"] * jax.random.bernoulli(key, 0.5, batch["x"].shape)})


def elbo(w, batch, key):
    mean = batch["x"] @ w
    sample = mean + jax.random.normal(key, mean.shape, mean.dtype)
    return errors(w, batch | {"x": sample}) + 0.5 * jnp.square(mean).sum(-1)


def normalize(x):
    return (x - x.mean(0, keepdims=True)) / (x.std(0, keepdims=True) + 0.1)


INTERACTING = {
    "masked mean": masked,
    "CLIP": clip,
    "SimCLR": simclr,
    "hardest negative": hardest_negative,
    "Cox": cox,
    "balance of experts": balance,
    "covariance": covariance,
    "cut along time": along_time,
    "normalized advantages": lambda w, batch: (
        errors(w, batch) * (batch["mask"] - batch["mask"].mean())
    ),
    "root of a mean": lambda w, batch: jnp.sqrt(errors(w, batch).mean()),
    "maximum": lambda w, batch: errors(w, batch).max(),
    "hardest quarter": lambda w, batch: jax.lax.top_k(errors(w, batch).ravel(), N)[0],
    "normalized weights": lambda w, batch: errors(w, batch) * (batch["mask"] / batch["mask"].sum()),
}
SEPARATE = {
    "dropout": dropout,
    "ELBO": elbo,
    "penalty": lambda w, batch: errors(w, batch).mean() + 100 * jnp.square(w).sum(),
    "fixed weights": lambda w, batch: errors(w, batch) * batch["mask"],
    "mean in the compute dtype": lambda w, batch: jnp.square(batch["x"] @ w).mean(),
    "means of columns": lambda w, batch: jnp.square(batch["x"] @ w).mean(0),
    "difference of large means": lambda w, batch: (
        (errors(w, batch) + 1e4).mean() - (errors(w.T, batch) + 1e4).mean()
    ),
    "squared norm": lambda w, batch: jnp.linalg.norm(batch["x"] @ w) ** 2 / len(batch["x"]),
    "adjacent pairs": lambda w, batch: jnp.tanh(errors(w, batch)[::2] - errors(w, batch)[1::2]),
    "batch statistics": lambda w, batch: jnp.tanh(normalize(batch["x"] @ w)) * batch["x"],
    "statistics under vmap": lambda w, batch: jax.vmap(
        lambda x: jnp.tanh(x - jax.lax.pmean(x.mean(0, keepdims=True), "batch")), axis_name="batch"
    )(batch["x"] @ w),
    "attention": embed_tokens,
    "time-major attention": time_major_attention,
    "recurrent": recurrent,
    "diagonal": lambda w, batch: jnp.diag(embed_images(w, batch) @ batch["x"][:, 0].T),
}


@pytest.mark.parametrize("name", INTERACTING)
def test_a_loss_whose_examples_interact_gets_one_warning(name, measurements):
    (message,) = train_mean(INTERACTING[name])
    assert CHANGED in message
    assert "with workers=2 and accumulate=2 the batch has 4 parts" in message
    assert "write jd.execute without workers=2, on global batches, and accumulate=1" in message
    assert len(measurements) == 1


@pytest.mark.parametrize("loss", [masked, balance, covariance])
def test_half_precision_does_not_hide_an_interaction_from_a_mean_in_float32(loss, measurements):
    (message,) = train_mean(loss, compute_dtype=jnp.bfloat16)
    assert CHANGED in message


@pytest.mark.parametrize(
    "dtype", [None, jnp.bfloat16, pytest.param(jnp.float16, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("name", SEPARATE)
def test_a_mean_over_separate_examples_gets_no_warning(name, dtype, measurements):
    assert train_mean(SEPARATE[name], compute_dtype=dtype) == []
    assert len(measurements) == 1


class Encoder(nnx.Module):
    def __init__(self):
        self.linear = nnx.Linear(N, N, rngs=nnx.Rngs(0))
        self.norm = nnx.BatchNorm(N, rngs=nnx.Rngs(0))
        self.dropout = nnx.Dropout(0.3, rngs=nnx.Rngs(1))

    def __call__(self, x):
        return self.dropout(jnp.tanh(self.norm(self.linear(x))))


class ScannedEncoder(nnx.Module):
    def __init__(self):
        self.norms = nnx.vmap(lambda _: nnx.BatchNorm(N, rngs=nnx.Rngs(0)))(jnp.arange(2))

    def __call__(self, x):
        apply = nnx.scan(
            lambda x, norm: jnp.tanh(norm(x)), in_axes=(nnx.Carry, 0), out_axes=nnx.Carry
        )
        return apply(x, self.norms)


@pytest.mark.parametrize("make_model", [Encoder, ScannedEncoder])
def test_batch_normalization_alone_gets_no_warning(make_model, measurements):
    def loss_fn(model, batch):
        return jnp.square(model(batch["x"]) - batch["x"]).mean()

    assert take_step(loss_fn, params=make_model(), workers=2) == []
    assert measurements[0][0, 0]  # The statistics do change the loss.


def contrast(features, batch):
    return -jnp.diag(jax.nn.log_softmax(features[:, 0] @ features[:, 1].T)).mean()


def mask_features(features, batch):
    return jnp.square(features).sum(-1).mean(where=batch["mask"] > 0)


@pytest.mark.parametrize("loss", [contrast, mask_features])
def test_batch_normalization_does_not_hide_other_interactions(loss, measurements):
    (message,) = take_step(lambda model, x: loss(model(x["x"]), x), params=Encoder(), workers=2)
    assert CHANGED in message


def test_microbatches_of_one_example_are_measured(measurements):
    (message,) = take_step(masked, GLOBAL_BATCH, accumulate=4 * N)
    assert "with accumulate=16 the batch has 16 parts" in message


def test_a_layer_of_zeros_does_not_hide_an_interaction(measurements):
    def weighted(w, batch):
        losses = optax.softmax_cross_entropy_with_integer_labels(batch["x"] @ w, batch["tokens"])
        weights = 1.0 + batch["tokens"]
        return (weights * losses).sum() / weights.sum()

    (message,) = take_step(weighted, params=0 * WEIGHTS, workers=2)
    assert CHANGED in message
    assert take_step(lambda w, batch: errors(w, batch).mean(), params=0 * WEIGHTS, workers=2) == []


def test_microbatches_that_each_have_one_length_are_compared(measurements):
    mask = np.ones_like(GLOBAL_BATCH["mask"])
    mask[2 * N :, 1:] = 0
    (message,) = take_step(masked, GLOBAL_BATCH | {"mask": mask}, accumulate=2)
    assert CHANGED in message


def test_an_odd_number_of_examples_is_measured(measurements):
    batch = jax.tree.map(lambda x: x[:, :5], BATCH)
    assert take_step(lambda w, batch: errors(w, batch).mean(), batch, workers=2) == []
    assert len(take_step(masked, batch, workers=2)) == 1


def test_the_suggested_fixes_end_the_warning(measurements):
    assert take_step(masked, GLOBAL_BATCH) == []

    weighted = BATCH | {"mask": jd.data.mask_weights(BATCH["mask"])}
    assert train_mean(SEPARATE["fixed weights"], batch=weighted) == []

    assert "batch_axes=1" in train_mean(along_time)[0]
    assert train_mean(along_time, batch_axes=1) == []


@pytest.mark.parametrize(
    ("metric", "declare"),
    [
        (masked, lambda w, batch: jd.metrics.Mean(masked(w, batch), weight=batch["mask"].sum())),
        (lambda *x: errors(*x).max(), lambda *x: jd.metrics.Max(errors(*x).max())),
    ],
)
def test_a_metric_that_changes_gets_a_warning_unless_it_is_declared(metric, declare, measurements):
    def report(metric):
        def loss_fn(w, batch):
            loss = errors(w, batch).mean()
            return loss, {"metric": metric(w, batch), "hits": (batch["tokens"] == 0).mean(), "w": w}

        return loss_fn

    (message,) = take_step(report(metric), workers=2)
    assert "no mean over separate examples in aux['metric'], but with workers=2" in message
    assert take_step(report(declare), workers=2) == []
    assert take_step(report(metric), workers=2, metrics="workers") == []


@pytest.mark.parametrize("axis_type", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize("options", [{"worker_axis": "data"}, {"accumulate": 2}])
def test_a_mesh_of_the_user_is_measured(options, axis_type, measurements):
    mesh = jax.make_mesh((2, 4), ("data", "model"), axis_types=(axis_type,) * 2)

    def square(w, batch):
        return jnp.square(batch["x"] @ w).mean(-1)

    with jax.set_mesh(mesh):
        params = jax.device_put(WEIGHTS, NamedSharding(mesh, P(None, "model")))
        batch = jax.device_put(GLOBAL_BATCH, NamedSharding(mesh, P("data")))
        (message,) = take_step(lambda w, x: square(w, x).max(), batch, params=params, **options)
        assert take_step(lambda w, x: square(w, x).mean(), batch, params=params, **options) == []
    assert CHANGED in message


@pytest.mark.parametrize("options", [{"reproducible": True}, {"spread_examples": True}])
def test_several_steps_in_one_call_are_measured(options, measurements):
    trainer = jd.execute(ALL_REDUCE, masked, workers=2, **options)
    with pytest.warns(jd.ResultWarning, match=CHANGED):
        trainer.steps(trainer.init(WEIGHTS), jax.tree.map(lambda x: np.stack([x, x]), BATCH))


def test_local_steps_are_measured_only_for_their_microbatches(measurements):
    assert take_step(masked, algorithm=LOCAL_SGD, workers=2) == []
    assert measurements == []
    (message,) = take_step(masked, algorithm=LOCAL_SGD, workers=2, accumulate=2)
    assert "with accumulate=2 the batch has 2 parts" in message


def test_a_whole_batch_is_not_measured(measurements):
    assert take_step(masked, GLOBAL_BATCH) == []
    assert measurements == []


def test_a_loss_that_calls_the_host_is_not_called_more_often(measurements):
    calls = []

    def loss_fn(w, batch):
        jax.debug.callback(calls.append, batch["x"].sum())
        return masked(w, batch)

    take_step(loss_fn, GLOBAL_BATCH, accumulate=2, mesh=jax.make_mesh((1,), ("data",)))
    jax.effects_barrier()
    assert len(calls) == 4


def test_a_batch_of_graphs_is_not_cut(measurements):
    def loss_fn(w, graph):
        messages = (graph["nodes"] @ w)[graph["senders"]]
        return jnp.square(jax.ops.segment_sum(messages, graph["receivers"], 2 * N)).mean()

    senders, receivers = RNG.integers(2 * N, size=(2, 2, 6), dtype=np.int32)
    graphs = {"nodes": BATCH["x"][:, :, 0], "senders": senders, "receivers": receivers}
    assert take_step(loss_fn, graphs, workers=2) == []


@pytest.mark.optimized
def test_the_measurement_is_one_program_that_needs_less_memory_than_the_step(monkeypatch):
    def loss_fn(weights, x):
        for w in weights:
            x = jnp.tanh(x @ w)
        return jnp.square(x).mean()

    programs = []
    jit = jax.jit

    def record_jit(function, **options):
        jitted = jit(function, **options)
        if getattr(function, "__name__", "") != "probe_loss":
            return jitted
        return lambda *args: programs.append(jitted.lower(*args).compile()) or jitted(*args)

    trainer = jd.execute(ALL_REDUCE, loss_fn, workers=2, accumulate=2)
    state = trainer.init([np.eye(64, dtype=np.float32)] * 6)
    batch = trainer.put_batch(np.ones((2, 1024, 64), np.float32))
    step = trainer.compiled.lower(state, batch).compile()
    monkeypatch.setattr(jax, "jit", record_jit)
    state, _ = trainer.step(state, batch)
    trainer.step(state, batch[:, :512])

    (measurement,) = programs
    assert measurement.as_text().count(" dot(") < step.as_text().count(" dot(") / 2
    memory = measurement.memory_analysis().temp_size_in_bytes
    assert memory <= step.memory_analysis().temp_size_in_bytes


def test_private_data_are_not_measured(measurements):
    algorithm = jd.federated(jd.privacy.clipped(optax.sgd(0.1), norm=1.0), local_steps=2)
    assert take_step(masked, algorithm=algorithm, workers=2, accumulate=2) == []
    assert measurements == []
