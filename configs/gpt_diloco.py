"""Four workers train a small language model by DiLoCo, with an outer step every 20 steps.

    jaxdist train configs/gpt_diloco.py

A transformer of 437,760 parameters predicts the next byte of the reference of the Python language, which
comes with CPython (here 3.11.7). The windows are split evenly at random; nothing is downloaded.

The run has only 10 outer steps, and its learning rate is too high for its outer momentum.

The tuned results in configs/README.md add these options to `jaxdist train`:

    --learning-rate 0.001 --clip 1 --outer-learning-rate 1 --outer-momentum 0.7
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 4,
    learning_rate: float = 3e-3,
    period: int = 20,
    batch_size: int = 8,
    steps: int = 200,
    seed: int = 0,
    clip: float | None = None,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.9,
    evaluate_every: int = 200,
) -> jd.Experiment:
    """Four workers train a small language model by DiLoCo, with an outer step every 20 steps.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
      period: the local steps between two exchanges
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
      clip: the global norm to which gradients are clipped (default: no clipping)
      outer_learning_rate: the learning rate of DiLoCo's outer optimizer
      outer_momentum: the momentum of DiLoCo's outer optimizer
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
    return jd.Experiment(
        algorithm=jd.diloco(
            inner,
            outer,
            period=period,
        ),
        task=jd.tasks.text(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=evaluate_every,
        schedules={"learning_rate": schedule},
        execution=jd.Execution(spread_examples="auto"),
    )
