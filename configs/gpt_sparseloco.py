"""Four workers train a small language model by SparseLoCo: DiLoCo with a 130th of the bytes.

    jaxdist train configs/gpt_sparseloco.py

The model and the text are those of configs/gpt.py. Of every 4,096 numbers of a pseudo-gradient the 64 largest
travel, in 2 bits each. What is left out fades by 0.95 in each outer step, and takes the place of the outer
momentum (arXiv:2508.15706).

The learning rates are not tuned.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 4,
    learning_rate: float = 3e-3,
    period: int = 30,
    batch_size: int = 8,
    steps: int = 300,
    seed: int = 0,
) -> jd.Experiment:
    """Four workers train a small language model by SparseLoCo: DiLoCo with a 130th of the bytes.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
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
    sparse = jd.compress.chunked_top_k(64, chunk=4096, bits=2)
    return jd.Experiment(
        algorithm=jd.diloco(
            optax.adamw(schedule),
            optax.sgd(1.0),
            period=period,
            compressor=jd.compress.error_feedback(sparse, decay=0.95),
        ),
        task=jd.tasks.text(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=300,
        schedules={"learning_rate": schedule},
        execution=jd.Execution(spread_examples="auto"),
    )
