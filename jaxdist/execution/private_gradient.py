"""The gradient of DP-SGD: `jax_privacy` clips that of each example, and adds noise to their sum."""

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
from jaxdist.execution.loss import declared_metrics
from jaxdist.execution.loss.model_calls import UPDATED, Inputs, Weights
from jaxdist.execution.private_noise import add_noise
from jaxdist.execution.sharding import mirrors
from jaxdist.execution.sharding.worker_axes import WorkerAxes
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import keys
from jaxdist.utils.result_warnings import ignore_warnings
from jaxdist.worker import layout, memory
from jaxdist.worker.precision import upcast
from jaxdist.worker.shapes import ceil_div

# The most examples, and bytes of their gradients, that a device has at once. A CPU keeps them in cache.
CPU_LIMITS = (16, 2**22)
ACCELERATOR_EXAMPLES = 1024
# On an accelerator, a worker's memory is at least so many times that of the gradients.
GRADIENT_SHARE = 4

NON_FINITE = "non_finite_gradients"  # The share of examples whose gradient is not finite.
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
    memory_bytes: int,
    platform: str,
    axes: WorkerAxes,
) -> tuple[tuple[jax.Array, dict[str, Any]], Params]:
    """`LocalLoss.gradient` with clipping and noise. The loss and the metrics are exact, and so not private.

    Args:
      loss: `(weights, inputs, key) -> (loss, aux)`; it gets batches of one example.
      key: the public key of this worker and step.
      microbatch: the most examples whose gradients are computed at once.
      memory_bytes: see `Execution`.
      platform: that of the devices.
    """
    layouts = axes.layouts if layout.axes() else ()
    constrain = partial(mirrors.constrain_like_params, layouts=layouts)
    limits = (ACCELERATOR_EXAMPLES, memory_bytes // GRADIENT_SHARE)
    microbatch = _choose_microbatch_size(
        weights, microbatch, CPU_LIMITS if platform == "cpu" else limits
    )

    batch = inputs.batch
    if not isinstance(batch, PoissonBatch):
        batch = _make_placeholder_sample(batch)
    # An added record shifts the positions of the others, and so changes their dropout masks. The key of the
    # loss must therefore be secret too.
    noise_key, loss_key = jax.random.wrap_key_data(batch.keys, impl=keys.IMPL)

    def example_loss(trained: Params, example: PyTree, key: jax.Array) -> Any:
        rows = jax.tree.map(lambda x: x[None], example)
        value, aux = loss(Weights(trained, weights.frozen), inputs._replace(batch=rows), key)
        return value, declared_metrics.split({k: x for k, x in aux.items() if k != UPDATED})

    # `jax_privacy.clipped_grad` does the same, but its sum makes a step on a CPU several times as slow.
    def clipped_gradient(
        example: PyTree, key: jax.Array, is_padding: jax.Array
    ) -> tuple[tuple[Params, Any], Any]:
        differentiate = jax.value_and_grad(example_loss, has_aux=True)
        (value, (aux, declared)), grads = differentiate(weights.trained, example, key)
        grads = upcast(constrain(grads))
        checksum = sum(jnp.sum(x).astype(jnp.float32) for x in jax.tree.leaves(grads))

        with ignore_warnings():  # jax-privacy 2.0 calls a name that optax has deprecated.
            clip = jax_privacy().clipping.clip_pytree
            grads, grad_norm = clip(grads, norm, return_zero=is_padding)

        # Clipping hides a NaN, which the sum reveals, and zeroes a gradient whose norm overflows.
        aux = {**aux, NON_FINITE: ~jnp.isfinite(checksum + grad_norm), CLIPPED: grad_norm > norm}
        metrics = jax.tree.map(lambda x: jnp.where(is_padding, 0, _as_float(x)), (value, aux))
        return (grads, metrics), declared

    (grad_sum, metric_sums), declared = _sum_over_sample(
        clipped_gradient, batch, loss_key, microbatch, constrain
    )
    deviation = norm * batch.noise_multiplier
    noisy_sum = add_noise(grad_sum, noise_key, deviation=deviation, constrain=constrain)

    def normalize(total: jax.Array, param: jax.Array) -> jax.Array:
        # The true size of the sample is private, so the divisor is its expected size.
        return (total / batch.expected_size.astype(total.dtype)).astype(param.dtype)

    grads = jax.tree.map(normalize, noisy_sum, weights.trained)
    value, aux = jax.tree.map(lambda x: x / jnp.maximum(batch.size, 1).astype(x.dtype), metric_sums)
    aux = declared_metrics.fill(aux, declared)
    aux[SAMPLE_SIZE] = batch.size.astype(jnp.float32)

    # Counters and keys advance without seeing a record or a secret.
    if jax.tree.leaves(inputs.mutable):
        blank = jax.tree.map(lambda x: jnp.zeros_like(x[:1]), batch.examples)
        _, blank_aux = loss(weights, inputs._replace(batch=blank), key)
        aux[UPDATED] = blank_aux.get(UPDATED, {})
    return (value, aux), grads


def _choose_microbatch_size(weights: Weights, max_size: int, limits: tuple[int, int]) -> int:
    devices = layout.device_count()
    examples_per_device, bytes_per_device = limits
    trained_size = optax.tree.size(weights.trained)
    frozen_size = optax.tree.size(weights.frozen)

    # Each microbatch reads all frozen weights. To amortize that, the gradients may take at least one byte
    # for each frozen parameter.
    budget_bytes = max(devices * bytes_per_device, frozen_size)
    gradient_bytes = 4 * trained_size
    capacity = min(budget_bytes // gradient_bytes, devices * examples_per_device)
    size = memory.round_down(capacity)

    # Each device gets an example, if its gradient is smaller than the device's share of the frozen weights.
    if devices * trained_size <= frozen_size:
        size = max(size, devices)

    size = max(min(size, max_size), 1)
    if size > devices:
        size -= size % devices
    return size


def _sum_over_sample(
    clipped_gradient: Callable[..., Any],
    batch: PoissonBatch,
    key: jax.Array,
    size: int,
    constrain: Callable[[Params], Params],
) -> tuple[tuple[Params, Any], Any]:
    """The sums of a sample's clipped gradients and metrics, and its declared metrics, in microbatches."""
    padded_size = len(jax.tree.leaves(batch.examples)[0])
    count = ceil_div(padded_size, size)

    def split(x: jax.Array) -> jax.Array:
        padding = [(0, count * size - len(x))] + [(0, 0)] * (x.ndim - 1)
        x = jnp.pad(x, padding).reshape(count, size, *x.shape[1:])

        if not layout.splits_examples():
            return x
        return lax.with_sharding_constraint(
            x, jax.P(None, layout.padded_example_axes(layout.axes(), size))
        )

    examples = jax.tree.map(split, batch.examples)

    @partial(jax.jit, inline=True)  # It is traced once for its shapes and for the loop.
    def of_microbatch(i: jax.Array) -> tuple[Params, Any]:
        is_padding = i * size + jnp.arange(size, dtype=i.dtype) >= batch.size
        rows = jax.tree.map(lambda x: x[i], examples)
        row_keys = jax.random.split(jax.random.fold_in(key, i), size)
        per_example, declared = jax.vmap(clipped_gradient)(rows, row_keys, is_padding)
        declared = [declared_metrics.merge(x, where=~is_padding) for x in declared]
        if layout.axes():
            # Examples on several devices need one reduction, and not a tree of additions.
            return jax.tree.map(partial(jnp.sum, axis=0), per_example), declared
        return jax.tree.map(worker.ordered_sum, per_example), declared

    def add(i: jax.Array, totals: Any) -> tuple[tuple[Params, Any], Any]:
        sums, declared = totals
        terms, new_declared = of_microbatch(i)
        grad_sum, metric_sums = optax.tree.add(sums, terms)
        pairs = jax.tree.map(lambda *x: jnp.stack(x), declared, new_declared)
        return (constrain(grad_sum), metric_sums), [*map(declared_metrics.merge, pairs)]

    first = jnp.int32(0)
    shapes = jax.eval_shape(of_microbatch, first)
    zeros, declared = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
    declared = jax.tree.map(lambda x: x[None], declared)
    of_no_example = zeros, [declared_metrics.merge(x, where=False) for x in declared]
    example_count = batch.computed_size if layout.axes() else batch.size
    with jax.named_scope(f"{LOOP_SCOPE}{size}"):
        return lax.fori_loop(first, ceil_div(example_count, size), add, worker.vary(of_no_example))


def _as_float(x: Any) -> jax.Array:
    x = jnp.asarray(x)
    return upcast(x) if jnp.issubdtype(x.dtype, jnp.inexact) else x.astype(jnp.float32)


def _make_placeholder_sample(examples: PyTree) -> PoissonBatch:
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
