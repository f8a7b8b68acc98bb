"""Direct preference optimization (DPO): a language model learns which of two answers is the better one.

Rafailov et al., Direct Preference Optimization: Your Language Model is Secretly a Reward Model, NeurIPS 2023.
arXiv:2305.18290
"""

import dataclasses
import math
from collections.abc import Mapping
from numbers import Real
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.errors import Refused
from jaxdist.models.lora import REFERENCE
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Evaluation
from jaxdist.tasks.language_modeling.language_models import LanguageModel, has_adapter
from jaxdist.tasks.language_modeling.row_stream import Arrays
from jaxdist.type_aliases import Params

BETA = 0.1


@dataclasses.dataclass(frozen=True)
class DPO:
    """The loss and the evaluation for batches of pairs.

    With π the model and π₀ the reference, an answer y to a prompt x has the reward

        r(y) = β (log π(y | x) − log π₀(y | x)),

    and a pair has the loss −log σ(r(chosen) − r(rejected)). A batch has `tokens`, [pairs, 2, context + 1],
    and `counts`, [pairs, 2, context], which marks the tokens of the answers. The chosen answer comes first.
    """

    network: LanguageModel
    beta: float

    def init(self, key: jax.Array) -> Params:
        """The parameters at the start, with their reference."""
        return add_reference(self.network.init(key))

    def measure_pairs(self, params: Params, batch: Any) -> dict[str, jax.Array]:
        """The loss and the metrics of each pair. There is no dropout, which would make the rewards random."""
        counts = batch["counts"]
        tokens = batch["tokens"].astype(jnp.int32).reshape(2 * len(counts), -1)

        def compute_losses(model: Params) -> jax.Array:
            return self.network.losses(model, tokens[:, :-1], None, None, tokens[:, 1:])

        model = drop_reference(params)
        reference = (
            {**model, "lora": params[REFERENCE]} if has_adapter(model) else params[REFERENCE]
        )
        log_ratios = compute_losses(jax.lax.stop_gradient(reference)) - compute_losses(model)
        rewards = self.beta * jnp.where(counts, log_ratios.reshape(counts.shape), 0).sum(-1)

        margins = rewards[:, 0] - rewards[:, 1]
        return {
            "loss": -jax.nn.log_sigmoid(margins),
            "reward_accuracy": (margins > 0).astype(margins.dtype),
            "reward_margin": margins,
        }

    def make_evaluation(self, pairs: Arrays, batch_size: int) -> Evaluation:
        """The means over some pairs."""
        better: Any = {"loss": "lower", "reward_accuracy": "higher", "reward_margin": "higher"}
        return evaluation.mean(self.measure_pairs, pairs, better=better, batch_size=batch_size)

    def compute_loss(self, params: Params, batch: Any) -> tuple[jax.Array, dict[str, jax.Array]]:
        """The mean loss of a batch, and the means of its metrics."""
        means = {name: x.mean() for name, x in self.measure_pairs(params, batch).items()}
        return means.pop("loss"), means


def check_beta(beta: Any) -> float:
    """The value of the option `beta`."""
    if beta is None:
        return BETA
    if not (isinstance(beta, Real) and 0 < float(beta) < math.inf):
        raise Refused(f"beta={beta!r}: expected a positive number; write beta={BETA}")
    return float(beta)


def add_reference(params: Params) -> Params:
    """Makes the present model the reference. With LoRA, only the adapter is copied."""
    model = drop_reference(params)
    return {**model, REFERENCE: model["lora"] if has_adapter(model) else model}


def drop_reference(params: Params) -> Params:
    """The parameters of the model alone, if these come from DPO."""
    if not isinstance(params, Mapping) or REFERENCE not in params:
        return params
    return {name: x for name, x in params.items() if name != REFERENCE}


def select_side(pairs: Mapping[str, Any], side: int) -> Arrays:
    """The chosen answers for the side 0, and the rejected ones for 1, as rows of chats."""
    return {"tokens": pairs["tokens"][..., side, :], "weight": pairs["counts"][..., side, :]}
