"""Four workers train a language model on paragraphs of varying length; every byte has the same weight.

    jaxdist train configs/gpt_paragraphs.py

As configs/gpt.py, but a window holds one paragraph of Python's reference and is filled up with zeros. Workers
draw paragraphs of different lengths; weights (`jd.data.mask_weights`) make the loss the mean over all bytes
nevertheless, for any number of workers. Paragraphs begin without what came before, so bits per byte do not
compare with those of configs/gpt.py.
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
) -> jd.Experiment:
    """Four workers train a language model on paragraphs of varying length; every byte has the same weight.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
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
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.adamw(schedule)),
        task=jd.tasks.text(workers, batch_size=batch_size, paragraphs=True, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=200,
        schedules={"learning_rate": schedule},
        execution=jd.Execution(spread_examples="auto"),
    )
