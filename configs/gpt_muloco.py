"""Four workers train a small language model by MuLoCo: DiLoCo with Muon as the inner optimizer.

    jaxdist train configs/gpt_muloco.py
    jaxdist train configs/gpt_muloco.py --inner adamw --learning-rate 0.001

The model and the text are those of configs/gpt.py. Muon trains the matrices of the blocks, Adam all else
(arXiv:2505.23725). `python -m benchmarks less_communication` compares it with AdamW.
"""

from typing import Any, Literal

import jax
import optax
from optax.contrib import MuonDimensionNumbers

import jaxdist as jd

# Left to itself, optax gives Muon the leaves of two dimensions: of a GPT the embeddings and the stacked
# biases and norms, and none of these kernels. An axis that is not named, as that of the layers, is a batch.
MATRICES = {
    # [layers, width, query or key or value, heads, width of a head]
    "blocks/qkv/kernel": MuonDimensionNumbers(reduction_axis=1, output_axis=(3, 4)),
    # [layers, heads, width of a head, width]
    "blocks/attention_out/kernel": MuonDimensionNumbers(reduction_axis=(1, 2), output_axis=3),
    # [layers, inputs, outputs]
    "blocks/mlp_up/kernel": MuonDimensionNumbers(reduction_axis=1, output_axis=2),
    "blocks/mlp_down/kernel": MuonDimensionNumbers(reduction_axis=1, output_axis=2),
}


def dimension_numbers(params: Any) -> Any:
    """The axes of each matrix for Muon, and None for all other leaves, which Adam trains."""
    return jax.tree.map_with_path(
        lambda path, _: MATRICES.get(jax.tree_util.keystr(path, simple=True, separator="/")), params
    )


def experiment(
    *,
    workers: int = 4,
    inner: Literal["muon", "adamw"] = "muon",
    learning_rate: float = 1e-2,
    outer_momentum: float = 0.6,
    period: int = 30,
    batch_size: int = 8,
    steps: int = 300,
    seed: int = 0,
) -> jd.Experiment:
    """Four workers train a small language model by MuLoCo: DiLoCo with Muon as the inner optimizer.

    Args:
      workers: the number of workers, each with its own part of the data
      inner: the optimizer of a worker
      learning_rate: the peak of the learning rate
      outer_momentum: the momentum of DiLoCo's outer optimizer
      period: the local steps between two exchanges
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    schedule = optax.warmup_cosine_decay_schedule(
        0.0,
        learning_rate,
        warmup_steps=steps // 10,
        decay_steps=steps,
        end_value=learning_rate / 10,
    )
    # With `consistent_rms` the updates of Muon are as large as those of Adam, so one rate serves both.
    muon = optax.contrib.muon(
        schedule, muon_weight_dimension_numbers=dimension_numbers, consistent_rms=0.2
    )
    return jd.Experiment(
        algorithm=jd.diloco(
            muon if inner == "muon" else optax.adamw(schedule),
            optax.sgd(0.7, momentum=outer_momentum, nesterov=True),
            period=period,
        ),
        task=jd.tasks.text(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=300,
        schedules={"learning_rate": schedule},
        execution=jd.Execution(spread_examples="auto"),
    )
