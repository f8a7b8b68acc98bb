"""Warns if clipping has biased the predictions of a model.

Some records pull the intercept of an output up, and the others pull it down. Training ends where the clipped
pulls are equal. So if clipping keeps a third as much of one side, the odds of that class are about a third
of the true ones. The share of clipped records cannot tell this: to shorten all gradients alike is harmless.
"""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from jaxdist.adapter.leaves import format_path, list_leaves
from jaxdist.algorithms.base import State
from jaxdist.dp_sgd import sampling
from jaxdist.execution.loss.model_calls import loss_arguments, wrap_loss
from jaxdist.execution.one_model import wrap_in_mesh
from jaxdist.execution.trainer import Trainer
from jaxdist.processes.first_process import warn_in_first_process
from jaxdist.processes.global_arrays import whole_array
from jaxdist.run.checks.privacy import get_clip_norm, records_of
from jaxdist.run.experiment import Experiment
from jaxdist.type_aliases import Log, Params, PyTree
from jaxdist.utils import keys
from jaxdist.worker.precision import upcast

CHUNK_RECORDS = 128
MOST_RECORDS = 16_384
# The check takes about this share of the gradients that the training has taken.
SHARE_OF_TRAINING = 0.1
LEAST_PULL = 2.0  # Less than that of two misclassified records is chance.
LEAST_BALANCE = 0.75


def check_intercept(trained: Params, path: str, log: Log) -> bool:
    """Whether `Task.intercept` is trained. It is not if a user has replaced the task's model."""
    if path in _name_arrays(trained):
        return True
    log(
        f"intercept={path!r} of the task is no trained array, so the bias of clipping is not checked; "
        'write the path of the last bias, or intercept=""'
    )
    return False


def _name_arrays(trained: Params) -> dict[str, jax.Array]:
    return {format_path(leaf.path): leaf.value for leaf in list_leaves(trained)}


def warn_of_bias(experiment: Experiment, trainer: Trainer, state: State) -> None:
    """Examines the final model on some training records. All processes have to call this."""
    norm = get_clip_norm(experiment)
    pulls, lengths = _sample_gradients(experiment, trainer, state)
    balance = compute_balance(pulls, lengths, norm)
    if balance < LEAST_BALANCE:
        warn_in_first_process(
            f"clipping biases the model: {np.mean(lengths > norm):.0%} of the gradients are longer than "
            f"clip_norm={norm:g}, and errors in one direction count only {balance:.0%} as much as those in "
            "the other, so the predicted probabilities or values are likely shifted, even if they rank the "
            "records well. Compare their mean with that of test labels, and calibrate them, or train with a "
            "larger clip_norm (--clip-norm)"
        )


def compute_balance(pulls: np.ndarray, lengths: np.ndarray, norm: float) -> float:
    """How much clipping keeps of the pull in one direction, relative to the other, for the worst output.

    Args:
      pulls: the gradient of each record with respect to the intercept, `[records, outputs]`.
      lengths: the norm of each record's whole gradient.
      norm: the clipping norm.

    >>> pulls = np.array([[3.0], [-3.0]])
    >>> compute_balance(pulls, np.array([4, 0.5]), 1), compute_balance(pulls, np.array([4, 4]), 1)
    (0.25, 1.0)
    """
    is_finite = np.isfinite(lengths)
    scales = norm / np.maximum(lengths[is_finite], norm)

    # The axes are the direction, the record and the output.
    sides = np.maximum([pulls[is_finite], -pulls[is_finite]], 0)
    has_enough_pull = sides.sum(1).min(0) >= LEAST_PULL
    sides = sides[..., has_enough_pull]

    remaining_shares = (sides * scales[:, None]).sum(1) / sides.sum(1)
    balances = remaining_shares.min(0) / remaining_shares.max(0)
    return float(np.min(balances, initial=1))


def _sample_gradients(
    experiment: Experiment, trainer: Trainer, state: State
) -> tuple[np.ndarray, np.ndarray]:
    records = records_of(experiment.task.stream)
    indices = np.concatenate(sampling.list_shards(records.order))
    training_gradients = experiment.steps * records.workers * records.order.batch_size
    count = max(int(SHARE_OF_TRAINING * training_gradients), CHUNK_RECORDS)
    count = min(count, MOST_RECORDS, len(indices))
    size = min(count, CHUNK_RECORDS)
    generator = np.random.default_rng(0)
    chunks = generator.choice(indices, (count // size, size), replace=False)

    program = _build_program(trainer, experiment.task.intercept)
    results = np.concatenate(
        [whole_array(program(state, records.read(x, generator))) for x in chunks]
    )
    return results[:, :-1], results[:, -1]


def _build_program(trainer: Trainer, intercept: str) -> Callable[[State, PyTree], jax.Array]:
    """A function that returns, for each example, the gradient of the intercept and then the whole norm."""
    loss = wrap_loss(trainer.loss_fn, trainer.spec.axes)

    def measure_example(params: Params, step: jax.Array, example: PyTree) -> jax.Array:
        weights, inputs = loss_arguments(params, jax.tree.map(lambda x: x[None], example))

        def compute_loss(trained: Params) -> jax.Array:
            arguments = trainer.spec.loss.cast(
                weights._replace(trained=trained), inputs._replace(step=step)
            )
            return loss(*arguments, keys.key(0))[0]

        grads = upcast(jax.grad(compute_loss)(weights.trained))
        return jnp.append(_name_arrays(grads)[intercept], optax.tree.norm(grads))

    def measure_chunk(params: Params, step: jax.Array, examples: PyTree) -> jax.Array:
        return lax.map(partial(measure_example, params, step), examples)

    measure = wrap_in_mesh(measure_chunk, trainer.mesh, trainer.spec.axes)
    return jax.jit(
        lambda state, examples: measure(trainer.programs.readout(state), state.step, examples)
    )
