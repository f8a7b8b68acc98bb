"""Four workers train a small language model by gossip: one neighbor per step, no server.

    jaxdist train configs/gpt_gossip.py

A transformer of 437,760 parameters predicts the next byte of the reference of the Python language, which
comes with CPython (here 3.11.7). The windows are split evenly at random; nothing is downloaded.

The tuned results in configs/README.md add these options to `jaxdist train`:

    --learning-rate 0.003 --clip 1
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 4,
    learning_rate: float = 3e-3,
    batch_size: int = 8,
    steps: int = 200,
    seed: int = 0,
    clip: float | None = None,
    evaluate_every: int = 200,
) -> jd.Experiment:
    """Four workers train a small language model by gossip: one neighbor per step, no server.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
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
    return jd.Experiment(
        algorithm=jd.gossip(inner, jd.topology.one_peer_exponential(workers)),
        task=jd.tasks.text(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=evaluate_every,
        schedules={"learning_rate": schedule},
        execution=jd.Execution(spread_examples="auto"),
    )
