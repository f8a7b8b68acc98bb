"""Four workers learn to write like Python's reference by MuLoCo: DiLoCo with Muon as the inner rule.

jaxdist train configs/gpt_muloco.py
    jaxdist train configs/gpt_muloco.py --inner adamw --learning-rate 0.001

The model and the text are those of gpt_diloco. Muon trains the matrices of the blocks, Adam all else
(arXiv:2505.23725). Measured on 26 December 2026, one CPU core, with `--seed` 0, 1 and 2: 2.44, 2.45 and 2.43
bits per byte of the test text; with AdamW, by the second command, 3.32, 3.28 and 3.27. Either way a worker
sends 17.5 MB in 10 outer steps. The rates are the best of these, with seed 0:

    --learning-rate                0.0003  0.001  0.003  0.01  0.03
    Muon                                           2.85  best  2.59
    Muon, --outer-momentum 0.9                           2.58
    AdamW                            3.51   best   3.92  3.93
    AdamW, --outer-momentum 0.9             3.36   4.04

The last row is `gpt_diloco.py --period 30 --steps 300`. So the outer momentum does not explain the gain.
The runs are short, and the gain may be smaller in long ones.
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
    """The experiment; its keywords are command-line options."""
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
    )
