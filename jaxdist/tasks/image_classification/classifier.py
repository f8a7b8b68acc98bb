"""The functions of a classifier that a task needs: parameters, logits and the cross-entropy."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist.adapter.networks import add_penalty, describe_floats, get_weight_dtype, make_network
from jaxdist.errors import Refused
from jaxdist.tasks.image_classification.augment import Augmentation
from jaxdist.tasks.image_classification.decoding_jobs import IS_DECODED
from jaxdist.type_aliases import Params


class Classifier(NamedTuple):
    """Functions of the parameters of a model that classifies.

    Attributes:
      init: `init(key)` returns the initial parameters.
      predict: `predict(params, inputs)` returns logits [examples, classes].
      logits: `logits(params, batch)` returns the same for the inputs of a batch.
      train: `train(params, inputs, key)` augments inputs, and returns their logits and the new state.
      loss_fn: the mean cross-entropy of a batch, as in `Task`.
      mutable: the variable collections that the loss updates, as in `Task`.
    """

    init: Callable[[jax.Array], Params]
    predict: Callable[[Params, Any], jax.Array]
    logits: Callable[[Params, Any], jax.Array]
    train: Callable[[Params, Any, jax.Array], tuple[Any, dict[str, Any]]]
    loss_fn: Callable[[Params, Any, jax.Array], tuple[jax.Array, dict[str, Any]]]
    mutable: tuple[str, ...] = ()


def classifier(
    model: Any,
    shape: tuple[int, ...],
    *,
    field: str,
    white: int,
    mean: Sequence[float] = (),
    std: Sequence[float] = (),
    augment: Sequence[Augmentation] = (),
    params: Params = None,
    largest_label: int = 0,
) -> Classifier:
    """Makes the functions from a model.

    Args:
      model: a model from inputs to logits; see `make_network`.
      shape: the shape of an input, without the batch axis.
      field: the key of the inputs in a batch. The labels have the key `label`.
      white: the largest value; inputs are divided by it on the device.
      mean: the mean of each channel, between 0 and 1, which is subtracted next. Empty subtracts nothing.
      std: the standard deviation of each channel, by which the result is divided. Empty divides by nothing.
      augment: functions of the inputs and a key, applied one after the other to the batches of training.
      params: the initial parameters of a pretrained model. None initializes the module.
      largest_label: the largest label that the training data are known to have.
    """

    network = make_network(model, [describe_floats(*shape)], overrides=["train"])

    def normalize(params: Params, inputs: Any) -> jax.Array:
        x = inputs.astype(jnp.float32) / white
        # The ranks are made equal, because JAX may be set to reject rank promotion.
        x = x - np.reshape(np.asarray(mean, np.float32), (1,) * len(shape) + (-1,)) if mean else x
        x = x / np.reshape(np.asarray(std, np.float32), (1,) * len(shape) + (-1,)) if std else x
        # Integers do not follow `compute_dtype`, and float32 inputs would make every layer float32.
        return x.astype(get_weight_dtype(params))

    def predict(params: Params, inputs: Any) -> jax.Array:
        return network.predict(params, normalize(params, inputs))

    def logits(params: Params, batch: Any) -> jax.Array:
        return predict(params, batch[field])

    def train(params: Params, inputs: Any, key: jax.Array) -> tuple[Any, dict[str, Any]]:
        for i, change in enumerate(augment):
            inputs = change(inputs, jax.random.fold_in(key, i))
        if network.train is None:
            return predict(params, inputs), {}
        model_key = jax.random.fold_in(key, len(augment))
        return network.train(params, model_key, normalize(params, inputs))

    def loss_fn(params: Params, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        scores, updates = train(params, batch[field], key)
        if scores.ndim > 1 and scores.shape[-1] <= largest_label:
            raise Refused(
                f"the model returns logits of shape {scores.shape}, and the labels go from 0 to "
                f"{largest_label}: a label without a logit gives a loss of NaN; give its last layer at "
                f"least {largest_label + 1} outputs"
            )
        losses = optax.softmax_cross_entropy_with_integer_labels(scores, batch["label"])
        if IS_DECODED in batch:
            losses = jnp.where(batch[IS_DECODED], losses, 0)
        return add_penalty(losses.mean(), updates)

    init = (network.compiled_init or network.init) if params is None else lambda key: params
    return Classifier(init, predict, logits, train, loss_fn, network.mutable)
