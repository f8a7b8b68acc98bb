"""The loss, the predictions and the evaluation for each kind of label."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Evaluation
from jaxdist.tasks.named_means import named_means
from jaxdist.tasks.tables.binary_classifier import binary_losses
from jaxdist.tasks.tables.label import Label
from jaxdist.type_aliases import Params


class Goal(NamedTuple):
    """The parts of a task that depend on the kind of its label.

    Attributes:
      outputs: the number of model outputs.
      losses: `losses(outputs, targets)` returns the loss of each example.
      predict: `predict(outputs)` returns what the task's `predict` returns.
      evaluation: `evaluation(predict, examples, names, first)` returns the evaluation of the test rows.
    """

    outputs: int
    losses: Callable[[jax.Array, jax.Array], jax.Array]
    predict: Callable[[jax.Array], jax.Array]
    evaluation: Callable[
        [Callable[..., jax.Array], dict[str, Any], list[str], int | None], Evaluation
    ]


def goal_of(label: Label) -> Goal:
    """The goal for a number, for two classes, or for more."""
    if not label.classes:
        return Goal(
            1,
            _squares,
            lambda x: x[:, 0] * label.deviation + label.mean,
            partial(_of_numbers, label),
        )
    if len(label.classes) == 2:
        return Goal(1, binary_losses, lambda x: x[:, 0], _of_two)
    losses = optax.softmax_cross_entropy_with_integer_labels
    return Goal(len(label.classes), losses, lambda x: x, _of_classes)


def _squares(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    return (outputs[:, 0] - targets) ** 2 / 2


def _of_two(
    predict: Any, examples: dict[str, Any], names: list[str], first: int | None
) -> Evaluation:
    def logits(params: Params, batch: Any) -> jax.Array:
        return predict(params, batch["features"])

    return evaluation.binary(
        logits,
        examples,
        mask="weight",
        per_worker=bool(names),
        worker_names=names or None,
        first_worker=first,
    )


def _of_classes(
    predict: Any, examples: dict[str, Any], names: list[str], first: int | None
) -> Evaluation:
    def means(params: Params, batch: Any) -> dict[str, jax.Array]:
        logits = predict(params, batch["features"])
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
        is_right = (logits.argmax(-1) == batch["label"]) & ~jnp.isnan(logits).any(-1)
        return {"accuracy": is_right, "log_loss": losses}

    return named_means(
        means, examples, names, metrics=dict, better={"accuracy": "higher", "log_loss": "lower"}
    )


def _of_numbers(
    label: Label, predict: Any, examples: dict[str, Any], names: list[str], first: int | None
) -> Evaluation:
    def means(params: Params, batch: Any) -> dict[str, jax.Array]:
        predicted, labels = predict(params, batch["features"]), batch["label"]
        errors = (predicted - label.mean) / label.deviation - labels
        return {"error": jnp.abs(errors), "square": errors**2, "label": labels, "size": labels**2}

    def metrics(mean: Any) -> dict[str, float]:
        variance = mean["size"] - mean["label"] ** 2
        return {
            "mean_absolute_error": mean["error"] * label.deviation,
            "rmse": math.sqrt(mean["square"]) * label.deviation,
            "r2": 1 - mean["square"] / variance if variance > 0 else math.nan,
        }

    return named_means(
        means,
        examples,
        names,
        metrics=metrics,
        better={"mean_absolute_error": "lower", "rmse": "lower", "r2": "higher"},
    )
