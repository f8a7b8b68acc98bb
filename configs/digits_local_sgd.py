"""Eight workers learn handwritten digits by Local SGD, averaging every 20 steps.

    jaxdist train configs/digits_local_sgd.py

An MLP on scikit-learn's digits, split evenly at random; nothing is downloaded.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    period: int = 20,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers learn handwritten digits by Local SGD, averaging every 20 steps.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      period: the local steps between two exchanges
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.local_sgd(optax.sgd(learning_rate, momentum=0.9), period=period),
        task=jd.tasks.digits(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
