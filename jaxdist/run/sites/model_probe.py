"""Runs the initial model on made-up inputs, so that sites can compare what it computes without their data."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.execution.loss.model_calls import on_split_model
from jaxdist.execution.loss.signatures import call_loss
from jaxdist.execution.one_model import wrap_in_mesh
from jaxdist.jaxprs.digests import describe_shapes
from jaxdist.processes.first_process import warn_in_first_process
from jaxdist.processes.global_arrays import whole_array
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.sites.exchange import sketches
from jaxdist.type_aliases import Params, PyTree
from jaxdist.utils import keys

PREDICT = "predict"
LOSS = "loss_fn"
ROWS = 4
# Sequences are cut to a few positions if the outputs of whole ones, such as logits, would exceed these bytes.
POSITIONS = 32
OUTPUT_BYTES = 2**26
SMALL = 2**20  # Only arrays up to this size are filled, because that copies them.
# The relative difference that rounding explains, in float32 and in half precision.
TOLERANCE = 2e-3
HALF_TOLERANCE = 1e-1


def probe(run: PreparedRun) -> dict[str, Any]:
    """A sketch of the task's `predict`, or else of its loss; or why there is none."""
    task = run.experiment.task
    trainer = run.trainer
    predict = task.predict if task.example is not None else None
    example = task.example if predict else run.batch
    axes = 1 if predict else 2  # A batch has an axis of workers before that of its examples.
    rows = max(ROWS, trainer.mesh.shape.get("fsdp", 1))
    repeats = np.arange(rows) % ROWS
    output_bytes: list[int] = []  # Tracing fills it in.

    def compute_outputs(model: Any, inputs: PyTree) -> PyTree:
        if predict:
            return jax.tree.map(lambda x: x[:ROWS], predict(model, inputs))
        return call_loss(task.loss_fn, model, inputs, keys.key(0), jnp.int32(0))[0]

    def sketch(params: Params, inputs: PyTree) -> jax.Array:
        result = on_split_model(compute_outputs, trainer.spec.axes)(
            jax.tree.map(fill_zeros, params), inputs
        )
        output_bytes.append(sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(result)))
        return sketches.sketch_tree(result, tolerance=1.0)

    def of_state(state: PyTree, inputs: PyTree) -> jax.Array:
        sketch_on_mesh = wrap_in_mesh(sketch, trainer.mesh, trainer.spec.axes)
        return sketch_on_mesh(trainer.programs.readout(state), inputs)

    def trace(example: PyTree) -> tuple[jax.stages.Traced, PyTree]:
        inputs = jax.tree.map(lambda x: _make_up_examples(x, axes, repeats), example)
        with jax.default_matmul_precision("highest"):
            return jax.jit(of_state).trace(run.state, inputs), inputs

    try:
        traced, inputs = trace(example)
        if predict and output_bytes[-1] > OUTPUT_BYTES:
            example = jax.tree.map(_cut_sequence, example)
            traced, inputs = trace(example)
    except Exception as error:  # The function may need a worker, or the real size of a batch.
        return {"skipped": f"it raises {type(error).__name__} on made-up inputs"}

    text = str(traced.jaxpr)
    if traced.jaxpr.effects and "callback" in text:
        return {"skipped": "it calls the host"}
    try:
        program = traced.lower().compile()
    except Exception as error:  # Each compiler has its own errors.
        reason = " ".join(str(error).split())[:200]
        warn_in_first_process(
            "what the model computes is not compared between the sites, because the program for that does "
            f"not compile ({type(error).__name__}: {reason}); make sure that all sites have the same model"
        )
        return {"skipped": "its program does not compile"}

    norm, *projections = whole_array(program(run.state, inputs)).tolist()
    if not norm:
        return {"skipped": "it gives zero or no number on made-up inputs"}
    tolerance = HALF_TOLERANCE if "f16[" in text else TOLERANCE
    return {
        "function": PREDICT if predict else LOSS,
        "inputs": describe_shapes(
            jax.tree.map(lambda x: _make_up_examples(x, axes, repeats[:1]), example)
        ),
        "sketch": [norm * tolerance, *projections],
    }


def _cut_sequence(like: Any) -> jax.ShapeDtypeStruct:
    """The shape of the first positions of tokens `[rows, positions]`, and the whole shape of other inputs."""
    shape = tuple(like.shape)
    if len(shape) == 2 and jnp.issubdtype(like.dtype, jnp.integer):
        shape = (shape[0], min(shape[1], POSITIONS))
    return jax.ShapeDtypeStruct(shape, like.dtype)


def _make_up_examples(like: Any, axes: int, repeats: np.ndarray) -> np.ndarray:
    """Examples that most models accept: numbers between 0 and 1, or mostly the integer 1 and some 0."""
    has_rows = len(like.shape) >= axes
    shape = (ROWS, *like.shape[axes:]) if has_rows else ()
    # Multiples of the golden ratio spread evenly, and are the same on every machine.
    values = (np.arange(1, np.prod(shape) + 1) * 0.618034 % 1).reshape(shape)
    if not jnp.issubdtype(like.dtype, jnp.inexact):
        values = np.asarray(values > 0.25)
    if has_rows:
        values = values[repeats]
    return values.astype(jax.dtypes.canonicalize_dtype(like.dtype))


def fill_zeros(x: jax.Array) -> jax.Array:
    """Replaces zeros, with which many models begin, and behind which all functions look the same."""
    if keys.is_key(x) or not jnp.issubdtype(x.dtype, jnp.floating) or x.size > SMALL:
        return x
    values = sketches.make_factors(x.shape, 3) / max([1, *x.shape]) ** 0.5
    return jnp.where(x == 0, values.astype(x.dtype), x)
