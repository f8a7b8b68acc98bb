"""Models of tables, a linear one or an MLP with a penalty, and binary classification with them."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import data, models
from jaxdist.execution.loss.mixed_precision import keep_targets
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Task
from jaxdist.tasks.tables.tabular import Table
from jaxdist.type_aliases import Params


class Model(NamedTuple):
    """Functions of the parameters of a model.

    Attributes:
      init: `init(key)` returns the initial parameters.
      outputs: `outputs(params, features)` returns [examples, outputs].
      loss_fn: the mean loss of a batch plus the penalty, as in `Task`.
    """

    init: Callable[[jax.Array], Params]
    outputs: Callable[[Params, Any], jax.Array]
    loss_fn: Callable[[Params, Any, jax.Array], tuple[jax.Array, dict[str, Any]]]


def model(
    inputs: int,
    outputs: int,
    losses: Callable[[jax.Array, jax.Array], jax.Array],
    *,
    hidden: Sequence[int],
    penalty: float,
) -> Model:
    """A linear model or an MLP with an L2 penalty on the weights of all layers without their biases.

    Args:
      inputs: the number of features.
      outputs: the number of outputs.
      losses: `losses(outputs, labels)` returns the loss of each example.
      hidden: the widths of the hidden layers; empty for a linear model.
      penalty: the strength of the penalty.

    Returns:
      Functions of batches with `features`, `label`, and `weight`, by which each example's loss is multiplied.
    """
    network: Any = models.MLP(features=(*hidden, outputs))

    def init(key: jax.Array) -> Params:
        return network.init(key, jnp.zeros((1, inputs)))["params"]

    def outputs_of(params: Params, features: Any) -> jax.Array:
        return network.apply({"params": params}, features)

    @keep_targets("label", "weight")
    def loss_fn(params: Params, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        each = losses(outputs_of(params, batch["features"]), batch["label"])
        squares = [jnp.sum(x**2) for x in jax.tree.leaves(params) if x.ndim == 2]
        return jnp.mean(batch["weight"] * each) + penalty / 2 * sum(squares), {}

    return Model(init, outputs_of, loss_fn)


def binary_losses(outputs: jax.Array, labels: jax.Array) -> jax.Array:
    """The cross-entropy of each example, from log-odds [examples, 1] and labels 0 or 1."""
    return optax.sigmoid_binary_cross_entropy(outputs[:, 0], labels.astype(outputs.dtype))


def weighted_stream(
    examples: dict[str, np.ndarray],
    shards: Sequence[np.ndarray],
    *,
    rows: Sequence[int] | None = None,
    batch_size: int | None,
    seed: int,
) -> data.Stream | data.FullBatch:
    """Makes a stream whose loss weights make all examples count equally, whatever the shard sizes.

    An example of worker i has the weight W n_i / N, where W is the number of workers, n_i the size of shard
    i, and N the total number of examples.

    Args:
      examples: a dict of arrays [examples, ...].
      shards: for each worker an array of indices into the examples.
      rows: the number of examples of every worker, including the workers of other processes.
      batch_size: examples per worker and step. None means all of them at every step.
      seed: the seed for the order of the examples.
    """
    if batch_size is None:
        return data.FullBatch(examples, shards)
    sizes = [len(shard) for shard in shards] if rows is None else rows
    weight = np.zeros(len(next(iter(examples.values()))), np.float32)
    for shard in shards:
        weight[shard] = len(sizes) * len(shard) / sum(sizes)
    return data.Stream({**examples, "weight": weight}, shards, batch_size=batch_size, seed=seed)


def binary_classifier(
    table: Table,
    shards: Sequence[np.ndarray],
    *,
    test_shards: Sequence[np.ndarray] | None = None,
    batch_size: int | None,
    hidden: tuple[int, ...],
    penalty: float,
    seed: int,
) -> Task:
    """Minimizes the cross-entropy of a logistic regression or an MLP, over the examples of all workers.

    With w the weights of all layers without their biases, the loss of a batch is the weighted mean of the
    cross-entropies plus `penalty` / 2 |w|^2. All examples count the same, see `weighted_stream`.

    Args:
      table: the data.
      shards: for each worker an array of indices into the training examples.
      test_shards: for each worker an array of indices into the test examples, for an evaluation per worker.
        None means all workers share the test examples.
      batch_size: examples per worker and step. None means all of them at every step.
      hidden: the widths of the hidden layers; empty for logistic regression.
      penalty: the strength of the L2 penalty.
      seed: the seed for the order of the examples.

    Returns:
      A `Task`. Batches are `features`, float32 [workers, batch_size, features], `label`, int32, and `weight`.
      `predict` returns log-odds [examples]. The evaluation `test` is `evaluation.binary`.
    """
    fitted = model(table.train_features.shape[1], 1, binary_losses, hidden=hidden, penalty=penalty)
    examples = {"features": table.train_features, "label": table.train_labels}

    def predict(params: Params, features: jax.Array) -> jax.Array:
        return fitted.outputs(params, features)[:, 0]

    test = {"features": table.test_features, "label": table.test_labels}
    return Task(
        init=fitted.init,
        loss_fn=fitted.loss_fn,
        stream=weighted_stream(examples, shards, batch_size=batch_size, seed=seed),
        evaluations={
            "test": evaluation.binary(
                lambda params, batch: predict(params, batch["features"]),
                test if test_shards is None else data.deal(test, test_shards),
                mask=None if test_shards is None else "weight",
                per_worker=test_shards is not None,
            )
        },
        check=partial(data.check_batch, classes=2),
        predict=predict,
        example=table.train_features[:1],
        not_private="its inputs are scaled by statistics of the records; write jd.tasks.table(schema=...)",
    )
