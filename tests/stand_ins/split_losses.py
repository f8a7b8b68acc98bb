"""Losses of a small language model, and the comparison of a split step with `jax.grad` on the whole batch."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

import jaxdist as jd

# Several axes have the length of a part, so that no shape tells the examples from the others.
N = 4
RNG = np.random.default_rng(0)
PARAMS = {name: RNG.normal(size=(N, N)).astype(np.float32) for name in ("table", "head")}
LENGTHS = np.array([1, 2, 4, 3, 3, 1, 4, 4, 2, 4, 1, 1, 4, 4, 3, 2])
BATCH = {
    "tokens": RNG.integers(N, size=(16, N), dtype=np.int32),
    "labels": RNG.integers(N, size=(16, N), dtype=np.int32),
    "reward": RNG.normal(size=16).astype(np.float32),
    "mask": np.float32(np.arange(N) < LENGTHS[:, None]),
}
# Its first part has no token at all.
WITH_EMPTY_PART = BATCH | {"mask": BATCH["mask"] * np.float32(np.arange(16) >= 4)[:, None]}


def make_mesh(devices=2):
    return jax.sharding.Mesh(jax.devices()[:devices], ("data",))


def embed(params, batch):
    return jnp.tanh(params["table"][batch["tokens"]])


def predict(params, batch):
    return embed(params, batch) @ params["head"]


def errors(params, batch):
    return optax.softmax_cross_entropy_with_integer_labels(predict(params, batch), batch["labels"])


def masked(params, batch):
    return (errors(params, batch) * batch["mask"]).sum() / batch["mask"].sum()


def penalty(params):
    return sum(jnp.square(x).sum() for x in params.values())


def add_chunk(params, totals, chunk):
    return totals[0] + (errors(params, chunk) * chunk["mask"]).sum(), totals[1] + chunk[
        "mask"
    ].sum()


def in_scan(params, chunks):
    step = jax.checkpoint(lambda totals, chunk: (add_chunk(params, totals, chunk), None))
    (total, count), _ = lax.scan(step, (0.0, 0.0), chunks)
    return total / count


def make_chunks(batch, *shape):
    return {name: batch[name].reshape(shape) for name in ("tokens", "labels", "mask")}


def fuse(reduce):
    """A cross-entropy that computes its gradient in the forward pass, as fused kernels do."""

    def compute(states, head, labels, mask):
        losses = optax.softmax_cross_entropy_with_integer_labels(states @ head, labels)
        return reduce((losses * mask).sum(), mask)

    fused = jax.custom_vjp(compute)
    fused.defvjp(
        jax.value_and_grad(compute, (0, 1)),
        lambda grads, g: (g * grads[0], g * grads[1], None, None),
    )
    return lambda p, batch: fused(embed(p, batch), p["head"], batch["labels"], batch["mask"])


def flatten(tree):
    return np.concatenate([np.ravel(x).astype(np.float64) for x in jax.tree.leaves(tree)])


def take_step(loss_fn, batch=BATCH, *, params=PARAMS, algorithm=None, **options):
    """The gradient and the metrics of one step."""
    if "worker_axis" in options:
        options.setdefault("mesh", make_mesh())
    elif "workers" in options:
        batch = jd.data.shard_batch(batch, options["workers"])
    else:
        options.setdefault("mesh", make_mesh(1))
    trainer = jd.execute(algorithm or jd.all_reduce(optax.sgd(1.0)), loss_fn, **options)
    state, metrics = trainer.step(trainer.init(params), batch)
    return jax.tree.map(
        np.subtract, jax.device_get(params), jax.device_get(trainer.readout(state))
    ), metrics


def find_plan(loss_fn, batch=BATCH, *, params=PARAMS, **options):
    """How the parts compute a loss, from its shapes alone; None if they only average their results."""
    trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), loss_fn, mesh=make_mesh(), **options)
    trainer.check(trainer.abstract_state(params), batch)
    (planned,) = trainer.spec.loss.plans.values()
    return planned.plan


def assert_close(got, expected, tolerance=2e-5):
    for x, wanted in zip(*map(jax.tree.leaves, (got, expected)), strict=True):
        x, wanted = flatten(x), flatten(wanted)
        assert np.linalg.norm(x - wanted) <= tolerance * max(np.linalg.norm(wanted), 0.1)


def make_first_key():
    """The key that a loss gets in the first step, if its batch is not split."""
    return jax.random.fold_in(jax.random.fold_in(jax.random.key(0), 0), 0)


def assert_exact(loss_fn, batch=BATCH, *, params=PARAMS, **options):
    """Asserts that a step has the gradient, the loss and the metrics of the whole batch."""

    def with_metrics(params, batch):
        takes_key = "key" in inspect.signature(loss_fn).parameters
        result = loss_fn(params, batch, *[make_first_key()] * takes_key)
        return result if isinstance(result, tuple) else (result, {})

    gradient, metrics = take_step(loss_fn, batch, params=params, **options)
    (loss, aux), expected = jax.jit(jax.value_and_grad(with_metrics, has_aux=True))(params, batch)
    assert_close(gradient, expected)
    for name, value in {"loss": loss, **aux}.items():
        assert np.shape(metrics[name]) == np.shape(value), name
        assert_close(metrics[name], value)
