"""Four workers train a small language model.

    jaxdist train configs/gpt.py --algorithm diloco

A transformer of 437,760 parameters predicts the next byte of the reference of the Python language, which
comes with CPython. The windows are split evenly at random; nothing is downloaded.

With the defaults DiLoCo has only 10 outer steps, and its learning rate is too high for its outer momentum.
These options for `jaxdist train` are tuned, as configs/README.md describes:

    --algorithm all_reduce --learning-rate 0.003 --clip 1
    --algorithm compressed --learning-rate 0.0015 --clip 1 --outer-learning-rate 1 --outer-momentum 0.7
    --algorithm diloco --learning-rate 0.001 --clip 1 --outer-learning-rate 1 --outer-momentum 0.7
    --algorithm gossip --learning-rate 0.003 --clip 1
"""

from typing import Literal

import optax

import jaxdist as jd


def experiment(
    *,
    algorithm: Literal["all_reduce", "compressed", "diloco", "gossip"] = "all_reduce",
    workers: int = 4,
    learning_rate: float = 3e-3,
    period: int = 20,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.9,
    batch_size: int = 8,
    steps: int = 200,
    seed: int = 0,
    clip: float | None = None,
    evaluate_every: int = 200,
) -> jd.Experiment:
    """Four workers train a small language model.

    Args:
      algorithm: the distributed algorithm; compressed is DiLoCo with int4 messages and error feedback
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
      period: the local steps of DiLoCo between two exchanges
      outer_learning_rate: the learning rate of DiLoCo's outer optimizer
      outer_momentum: the momentum of DiLoCo's outer optimizer
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
      clip: the global norm to which gradients are clipped (default: no clipping)
      evaluate_every: the steps between two evaluations
    """
    schedule = optax.warmup_cosine_decay_schedule(
        0.0,
        learning_rate,
        warmup_steps=steps // 10,
        decay_steps=steps,
        end_value=learning_rate / 10,
    )
    inner = optax.adamw(schedule)
    if clip is not None:
        inner = optax.chain(optax.clip_by_global_norm(clip), inner)
    outer = optax.sgd(outer_learning_rate, momentum=outer_momentum, nesterov=True)
    int4 = jd.compress.error_feedback(jd.compress.int4())
    algorithms = {
        "all_reduce": lambda: jd.all_reduce(inner),
        "compressed": lambda: jd.diloco(inner, outer, period=period, compressor=int4),
        "diloco": lambda: jd.diloco(inner, outer, period=period),
        "gossip": lambda: jd.gossip(inner, jd.topology.one_peer_exponential(workers)),
    }
    return jd.Experiment(
        algorithm=algorithms[algorithm](),
        task=jd.tasks.text(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=evaluate_every,
        schedules={"learning_rate": schedule},
        execution=jd.Execution(spread_examples="auto"),
    )
