"""The gradient of DP-SGD: `jax_privacy` clips that of each example, and adds noise to their sum."""

import math
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax

from jaxdist import worker
from jaxdist.dp_sgd.libraries import jax_privacy
from jaxdist.dp_sgd.sampling import PoissonBatch
from jaxdist.execution.loss.model_calls import UPDATED, Inputs, Weights
from jaxdist.execution.private_noise import add_noise
from jaxdist.execution.sharding import mirrors
from jaxdist.execution.sharding.worker_axes import WorkerAxes
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import keys
from jaxdist.worker import layout
from jaxdist.worker.precision import widened

# The most examples, and bytes of their gradients, that a device has at once. A CPU keeps them in cache.
ON_CPU, ELSEWHERE = (16, 2**22), (1024, 2**30)
NON_FINITE = "non_finite_gradients"  # The metric with the share of such examples in a sample.
CLIPPED = "clipped_share"  # The metric with the share of clipped examples.
SAMPLE_SIZE = "sampled_records"  # The metric by which those of the workers are weighted.
LOOP_SCOPE = "private_microbatches_of_"  # With their size, it names the loop for `jaxdist inspect`.


def private_gradient(
    loss: Callable[[Weights, Inputs, jax.Array], Any],
    weights: Weights,
    inputs: Inputs,
    key: jax.Array,
    *,
    norm: float,
    microbatch: int,
    platform: str,
    axes: WorkerAxes,
) -> tuple[tuple[jax.Array, dict[str, Any]], Params]:
    """`LocalLoss.gradient` with clipping and noise. The loss and the metrics are exact, and so not private.

    Args:
      loss: `(weights, inputs, key) -> (loss, aux)`; it gets batches of one example.
      key: the public key of this worker and step.
      microbatch: the most examples whose gradients are computed at once.
      platform: that of the devices.
    """
    constrain = partial(mirrors.constrained, layouts=axes.layouts if layout.axes() else ())
    microbatch = _microbatch_size(weights, microbatch, platform)
    batch = inputs.batch if isinstance(inputs.batch, PoissonBatch) else _only_to_trace(inputs.batch)
    # With a public key, one record would move the others to dropout masks that an observer knows.
    noise_key, loss_key = jax.random.wrap_key_data(batch.keys, impl=keys.IMPL)

    def of_trained(trained: Params, example: PyTree, key: jax.Array) -> Any:
        rows = jax.tree.map(lambda x: x[None], example)
        value, aux = loss(Weights(trained, weights.frozen), inputs._replace(batch=rows), key)
        return value, {name: x for name, x in aux.items() if name != UPDATED}

    # `jax_privacy.clipped_grad` does the same, but its sum makes a step on a CPU several times as slow.
    def of_example(example: PyTree, key: jax.Array, is_padding: jax.Array) -> tuple[Params, Any]:
        values, grads = jax.value_and_grad(of_trained, has_aux=True)(weights.trained, example, key)
        grads, (value, aux) = widened(constrain(grads)), values
        total = sum(jnp.sum(x).astype(jnp.float32) for x in jax.tree.leaves(grads))
        with warnings.catch_warnings():
            # jax-privacy 2.0 calls a name that optax has deprecated.
            warnings.filterwarnings("ignore", ".*global_norm", DeprecationWarning)
            grads, length = jax_privacy().clipping.clip_pytree(grads, norm, return_zero=is_padding)
        # That length leaves out NaN, and a gradient whose length overflows becomes zero.
        values = value, {**aux, NON_FINITE: ~jnp.isfinite(total + length), CLIPPED: length > norm}
        return grads, jax.tree.map(lambda x: jnp.where(is_padding, 0, _as_float(x)), values)

    total, values = _summed(of_example, batch, loss_key, microbatch, constrain)
    noisy = add_noise(
        total, noise_key, deviation=norm * batch.noise_multiplier, constrain=constrain
    )
    grads = jax.tree.map(
        lambda g, x: (g / batch.expected_size.astype(g.dtype)).astype(x.dtype),
        noisy,
        weights.trained,
    )
    value, aux = jax.tree.map(lambda x: x / jnp.maximum(batch.size, 1).astype(x.dtype), values)
    aux[SAMPLE_SIZE] = batch.size.astype(jnp.float32)
    # Counters and keys advance without seeing a record or a secret.
    if jax.tree.leaves(inputs.mutable):
        blank = jax.tree.map(lambda x: jnp.zeros_like(x[:1]), batch.examples)
        aux[UPDATED] = loss(weights, inputs._replace(batch=blank), key)[1].get(UPDATED, {})
    return (value, aux), grads


def _microbatch_size(weights: Weights, most: int, platform: str) -> int:
    devices = layout.device_count()
    examples, room = ON_CPU if platform == "cpu" else ELSEWHERE
    trained = optax.tree.size(weights.trained)
    frozen = optax.tree.size(weights.frozen)
    # Each microbatch reads all frozen weights, which is worth a byte of gradients for each of them.
    room = max(devices * room, frozen)
    fitting = max(min(room // (4 * trained), devices * examples), 1)
    size = 2 ** int(math.log2(fitting))
    # Each device gets an example, if its gradient is smaller than the device's share of the frozen weights.
    if devices * trained <= frozen:
        size = max(size, devices)
    size = max(min(size, most), 1)
    return size - size % devices or size


def _summed(
    of_example: Callable[..., Any],
    batch: PoissonBatch,
    key: jax.Array,
    size: int,
    constrain: Callable[[Params], Params],
) -> tuple[Params, Any]:
    """The sums of the clipped gradients and of the metrics of a sample, in microbatches of some size."""
    count = math.ceil(len(jax.tree.leaves(batch.examples)[0]) / size)

    def split(x: jax.Array) -> jax.Array:
        x = jnp.pad(x, [(0, count * size - len(x)), *[(0, 0)] * (x.ndim - 1)])
        x = x.reshape(count, size, *x.shape[1:])
        if (devices := layout.axes().get("fsdp")) is None:
            return x
        return lax.with_sharding_constraint(x, jax.P(None, None if size % devices else "fsdp"))

    examples = jax.tree.map(split, batch.examples)

    @partial(jax.jit, inline=True)  # It is traced once for its shapes and for the loop.
    def of_microbatch(i: jax.Array) -> tuple[Params, Any]:
        is_padding = i * size + jnp.arange(size, dtype=i.dtype) >= batch.size
        rows, of_rows = jax.tree.map(lambda x: x[i], examples), jax.random.fold_in(key, i)
        each = jax.vmap(of_example)(rows, jax.random.split(of_rows, size), is_padding)
        # Examples on several devices need one reduction, and not a tree of additions.
        return jax.tree.map(partial(jnp.sum, axis=0) if layout.axes() else worker.ordered_sum, each)

    def add(i: jax.Array, sums: Any) -> tuple[Params, Any]:
        total, values = optax.tree.add(sums, of_microbatch(i))
        return constrain(total), values

    first = jnp.int32(0)
    zeros = jax.tree.map(
        lambda x: jnp.zeros(x.shape, x.dtype), jax.eval_shape(of_microbatch, first)
    )
    computed = batch.computed_size if layout.axes() else batch.size
    with jax.named_scope(f"{LOOP_SCOPE}{size}"):
        return lax.fori_loop(first, -(-computed // size), add, worker.vary(zeros))


def _as_float(x: Any) -> jax.Array:
    x = jnp.asarray(x)
    return widened(x) if jnp.issubdtype(x.dtype, jnp.inexact) else x.astype(jnp.float32)


def _only_to_trace(examples: PyTree) -> PoissonBatch:
    """Lets checks and plans trace the step with an ordinary batch. A step that ran with it would give NaN."""
    size = len(jax.tree.leaves(examples)[0])
    return PoissonBatch(
        examples,
        size=jnp.int32(size),
        expected_size=jnp.float32(size),
        noise_multiplier=jnp.float32(jnp.nan),
        keys=jnp.zeros((2, 2), jnp.uint32),
        computed_size=jnp.int32(size),
    )
