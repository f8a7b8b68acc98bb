"""The functions of a classifier that a task needs: parameters, logits and the cross-entropy."""

import inspect
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from jaxdist.tasks.image_classification.augment import Augmentation
from jaxdist.type_aliases import Params

IS_DECODED = (
    "is_decoded"  # If a batch has this key, the examples for which it is false have no loss.
)


class Classifier(NamedTuple):
    """Functions of the parameters of a model that classifies.

    Attributes:
      init: `init(key)` returns the initial parameters.
      predict: `predict(params, inputs)` returns logits [examples, classes].
      logits: `logits(params, batch)` returns the same for the inputs of a batch.
      loss_fn: the mean cross-entropy of a batch, as in `Task`.
      mutable: the variable collections that the loss updates, as in `Task`.
    """

    init: Callable[[jax.Array], Params]
    predict: Callable[[Params, Any], jax.Array]
    logits: Callable[[Params, Any], jax.Array]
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
) -> Classifier:
    """Makes the functions from a Flax module.

    Args:
      model: a Flax module from inputs to logits. If it takes `train`, it may have batch norms and dropout:
        then the parameters are all of its variables, `params` and `batch_stats`.
      shape: the shape of an input, without the batch axis.
      field: the key of the inputs in a batch. The labels have the key `label`.
      white: the largest value; inputs are divided by it on the device.
      mean: the mean of each channel, between 0 and 1, which is subtracted next. Empty subtracts nothing.
      std: the standard deviation of each channel, by which the result is divided. Empty divides by nothing.
      augment: functions of the inputs and a key, applied one after the other to the batches of training.
      params: the initial parameters of a pretrained model. None initializes the module.
    """

    in_training = "train" in inspect.signature(type(model).__call__).parameters
    testing = {"train": False} if in_training else {}

    parameters = partial(_init_model, model, tuple(shape), in_training)
    mutable = ()
    if in_training:
        mutable = tuple(sorted({*jax.eval_shape(parameters, jax.random.key(0))} - {"params"}))

    def init(key: jax.Array) -> Params:
        if isinstance(key, Tracer):
            return parameters(key)
        if _is_built_in(model):  # The runs of a sweep then share one program.
            return _jit_quickly(_init_model, static_argnums=(0, 1, 2))(*parameters.args, key)
        return _jit_quickly(parameters)(key)

    def apply(params: Params, inputs: Any, **options: Any) -> Any:
        x = inputs.astype(jnp.float32) / white
        # The ranks are made equal, because JAX may be set to reject rank promotion.
        x = x - np.reshape(np.asarray(mean, np.float32), (1,) * len(shape) + (-1,)) if mean else x
        x = x / np.reshape(np.asarray(std, np.float32), (1,) * len(shape) + (-1,)) if std else x
        variables = params if in_training else {"params": params}
        # Integers do not follow `compute_dtype`, and float32 inputs would make every layer float32.
        x = x.astype(jax.tree.leaves(variables["params"])[0].dtype)
        return model.apply(variables, x, **options)

    def predict(params: Params, inputs: Any) -> jax.Array:
        return apply(params, inputs, **testing)

    def logits(params: Params, batch: Any) -> jax.Array:
        return predict(params, batch[field])

    def loss_fn(params: Params, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        inputs, updated = batch[field], {}
        for i, change in enumerate(augment):
            inputs = change(inputs, jax.random.fold_in(key, i))
        if in_training:
            rngs = {"dropout": jax.random.fold_in(key, len(augment))}
            scores, updated = apply(params, inputs, train=True, mutable=[*mutable], rngs=rngs)
        else:
            scores = predict(params, inputs)
        losses = optax.softmax_cross_entropy_with_integer_labels(scores, batch["label"])
        if IS_DECODED in batch:
            losses = jnp.where(batch[IS_DECODED], losses, 0)
        return losses.mean(), dict(updated)

    init = init if params is None else lambda key: params
    return Classifier(init, predict, logits, loss_fn, mutable)


def _init_model(model: Any, shape: tuple[int, ...], has_modes: bool, key: jax.Array) -> Params:
    inputs = jnp.zeros((1, *shape))
    if has_modes:
        return model.init(key, inputs, train=False)
    return model.init(key, inputs)["params"]


def _is_built_in(model: Any) -> bool:
    """Whether a model is described by its fields alone. A user's own may read variables that change."""
    try:
        hash(model)
    except TypeError:
        return False
    return type(model).__module__.startswith("jaxdist.")


def _jit_quickly(function: Callable[..., Params], **options: Any) -> Callable[..., Params]:
    # LLVM would optimize a program that runs once: 18 s of CPU time for a small ResNet, 3 s without.
    if jax.default_backend() == "cpu":
        options["compiler_options"] = {"xla_backend_optimization_level": 0}
    return jax.jit(function, **options)
