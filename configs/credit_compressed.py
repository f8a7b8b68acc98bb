"""Eight lenders predict bad loans together and send only a tenth of the entries of their gradients.

    pip install --no-deps scorecardpy
    jaxdist train configs/credit_compressed.py

The same as credit_all_reduce, but each lender sends its largest entries, and adds the others to its next
gradient.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    ratio: float = 0.1,
    batch_size: int = 25,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Eight lenders predict bad loans together and send only a tenth of the entries of their gradients.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
      ratio: the share of a gradient's entries that is sent
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.all_reduce(
            optax.sgd(optax.cosine_decay_schedule(learning_rate, steps)),
            compressor=jd.compress.error_feedback(jd.compress.top_k(ratio)),
        ),
        task=jd.tasks.credit(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
