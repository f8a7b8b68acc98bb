"""The checks of jaxdist doctor --train for language models: the attention kernel, and a small Llama."""

import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec
from jax.typing import ArrayLike

from jaxdist import models, tasks, worker
from jaxdist.algorithms.synchronous.all_reduce import all_reduce
from jaxdist.execution.execute import execute
from jaxdist.execution.loss.mixed_precision import MixedPrecision
from jaxdist.execution.sharding.device_order import make_default_mesh, make_mesh
from jaxdist.execution.worker_map import over_workers
from jaxdist.jaxprs.attention_kernels import kernels
from jaxdist.models.attention import BLOCK, attend
from jaxdist.run.evaluation.eval_step import Measure
from jaxdist.run.evaluation.evaluate import measures_of
from jaxdist.run.evaluation.row_meshes import view_on
from jaxdist.run.metrics.throughput import attention_of
from jaxdist.utils import any_mesh

# Rounding to bfloat16 gives relative errors below 0.01, and a wrong mask gives far larger ones.
TOLERANCE = 0.05
HEADS, KV_HEADS, HEAD_SIZE, VOCABULARY = 4, 2, 64, 64
STEPS, LEARNING_RATE = 2, 0.05
LOSS_SCALE = 1024.0  # With the usual one, the first steps may overflow and be skipped.


class Comparison(NamedTuple):
    """The relative error of a check against XLA's attention in float32, and the kernel that it has used."""

    error: float
    kernel: str


def attention() -> Comparison:
    """Compares the values and the gradients of the kernel, with two workers on each device."""
    length, workers = _length(), 2 * jax.device_count()

    def error(documents: jax.Array) -> jax.Array:
        key = jax.random.fold_in(jax.random.key(0), worker.index())
        shape = (2, length, 2 * (HEADS + KV_HEADS), HEAD_SIZE)
        drawn = jax.random.normal(key, shape).astype(jnp.bfloat16)
        # Each row has other boundaries.
        shifts = (2 * worker.index() + jnp.arange(2)[:, None]) % length
        segments = (jnp.arange(length)[None] + shifts) * documents // length
        reached = _with_gradients(partial(attend, causal=True, segments=segments), drawn)
        mask = segments[:, None, :, None] == segments[:, None, None, :]
        by_xla = partial(jax.nn.dot_product_attention, mask=mask, is_causal=True)
        with jax.default_matmul_precision("highest"):
            expected = _with_gradients(partial(by_xla, implementation="xla"), jnp.float32(drawn))
        return jnp.stack([*map(_relative_error, reached, expected, strict=True)])

    mesh = make_mesh((jax.device_count(),), (worker.AXIS,))
    mapped = over_workers(error, (None,), 0, workers=workers, mesh=mesh)
    program = jax.jit(mapped, out_shardings=NamedSharding(mesh, PartitionSpec()))
    counts = np.array([3, 24, length // 2], np.int32)  # cuDNN gets few slots, more, and a mask
    kernel = kernels(program.trace(counts[0]).jaxpr, jax.default_backend())
    return Comparison(float(np.max([program(count) for count in counts])), kernel)


def _with_gradients(function: Callable[..., jax.Array], drawn: jax.Array) -> list[jax.Array]:
    cotangent, *arrays = jnp.split(drawn, np.cumsum([HEADS, HEADS, KV_HEADS]), axis=2)
    result, pullback = jax.vjp(function, *arrays)
    return [result, *pullback(cotangent)]


def llama(
    *, workers: int, fsdp: int = 1, dtype: Any = jnp.bfloat16, is_global: bool = False
) -> Comparison:
    """Trains and evaluates a Llama on packed rows in 16 bits, and compares it with a loop on one device.

    With `is_global`, the rows of all workers are one batch, on a mesh like that of `jax.make_mesh`.

    Raises:
      RuntimeError: the evaluation has another kernel than the step.
    """
    rows = max(2, fsdp)
    sizes: Any = {"heads": HEADS, "kv_heads": KV_HEADS, "head_size": HEAD_SIZE, "width": 32 * rows}
    model = models.Llama(VOCABULARY, context=_length(), layers=2, hidden=64, **sizes)
    with tempfile.TemporaryDirectory(prefix="jaxdist-doctor-") as folder:
        path = Path(folder, "tokens.npy")
        np.save(path, _tokens(rows * (STEPS * workers + 20) * 2 * _length()))
        data: Any = {"tokens": path, "end_token": 0, "batch_size": rows, "test_windows": rows}
        task = tasks.text(workers, model=model.clone(dtype=dtype), **data)
        batches = [task.stream.batch(step) for step in range(STEPS)]
    draw = np.random.default_rng(0).normal
    start = jax.tree.map_with_path(
        lambda path, x: draw(path[-1].key == "scale", 0.07, x.shape).astype(np.float32),
        jax.eval_shape(task.init, jax.random.key(0)),
    )
    options: Any = {"workers": workers}
    if is_global:
        options = {"mesh": any_mesh.explicit(make_default_mesh("data"))}
    if fsdp > 1:
        mesh = make_mesh((workers, fsdp), (worker.AXIS, "fsdp"))
        options |= {"mesh": mesh, "sharding": models.gpt_sharding(fsdp=fsdp)}
    if dtype == jnp.float16:
        options["compute_dtype"] = MixedPrecision(dtype, loss_scale=LOSS_SCALE)
    trainer = execute(all_reduce(optax.sgd(LEARNING_RATE)), task.loss_fn, **options)
    state = trainer.init(start)
    for batch in batches:
        state, _ = trainer.step(state, jax.tree.map(np.concatenate, batch) if is_global else batch)
    (held_out,) = task.evaluations["test"].batches()
    readout, kernel = trainer.readout(state), attention_of(trainer, start, batches[0])
    if is_global:
        result = trainer.evaluate(state, partial(_call_loss, task.loss_fn), held_out)
        loss = float(result.readout)
    else:
        measure = measures_of(task.evaluations, trainer, seed=0)["test"]
        loss = _test_loss(measure, readout, held_out, kernel)
    whole = jax.jit(lambda x: x, out_shardings=NamedSharding(trainer.mesh, PartitionSpec()))
    expected, expected_loss, loss_before = _reference(model, start, batches, held_out)
    # The changes are compared, because the values would be close without any training.
    begin, end, expected_end = (
        np.concatenate(jax.tree.leaves(jax.device_get(x)), axis=None)
        for x in (start, whole(readout), expected)
    )
    of_update = float(_relative_error(end - begin, expected_end - begin))
    of_loss = abs((loss - expected_loss) / (loss_before - expected_loss))
    return Comparison(float(np.max([of_update, of_loss])), kernel)


def _call_loss(loss_fn: Callable[..., Any], params: Any, batch: Any) -> jax.Array:
    return loss_fn(params, {"tokens": batch["tokens"]}, jax.random.key(0))[0]


def _test_loss(measure: Measure, readout: Any, batch: Any, kernel: str) -> float:
    """The loss as the evaluation of a run computes it, which must be with this kernel."""
    program = measure.plan(readout, batch).full
    model = view_on(readout, program.mesh, source=measure.mesh)
    arguments = (model, *program.put({0: batch}))
    other = kernels(jax.make_jaxpr(program.run)(*arguments), jax.default_backend())
    if other != kernel:
        raise RuntimeError(f"the step has {kernel}, but the evaluation has {other}")
    sums = program.select(jax.device_get(program.run(*arguments)), 0)
    return float(sums["loss"] / sums["windows"])


def _reference(
    model: Any, start: Any, batches: list[Any], held_out: Any
) -> tuple[Any, float, float]:
    """The parameters after SGD on these batches, their test loss, and that of the start."""
    params = start
    for batch in batches:
        gradients = [
            jax.device_get(_loss_and_gradient(params, x, model)[1]) for x in batch["tokens"]
        ]
        params = jax.tree.map(
            lambda x, *each: x - LEARNING_RATE * np.mean(each, 0), params, *gradients
        )
    after, before = (_loss_and_gradient(x, held_out["tokens"], model)[0] for x in (params, start))
    return params, float(after), float(before)


@partial(jax.jit, static_argnums=2)
@jax.value_and_grad
def _loss_and_gradient(params: Any, tokens: jax.Array, model: Any) -> jax.Array:
    inputs, labels = tokens[:, :-1], tokens[:, 1:]
    with jax.default_matmul_precision("highest"):
        logits = model.clone(attention="xla").apply(
            {"params": params}, inputs, jnp.cumsum(inputs == 0, 1)
        )
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def _length() -> int:
    return 64 if jax.default_backend() == "cpu" else BLOCK


def _tokens(count: int) -> np.ndarray:
    """Tokens of unequal frequencies, so that a step lowers the loss. A row has about four documents."""
    random = np.random.default_rng(0)
    words = np.minimum(random.geometric(0.2, count), VOCABULARY - 1)
    return np.where(random.random(count) < 3 / _length(), 0, words).astype(np.int32)


def _relative_error(reached: ArrayLike, expected: ArrayLike) -> jax.Array:
    return jnp.linalg.norm(jnp.float32(reached) - expected) / jnp.linalg.norm(expected)
