"""Eight workers learn handwritten digits by stochastic gradient push over one-way links.

    jaxdist train configs/digits_push_sum.py
    jaxdist train configs/digits_push_sum.py --delay 2    # messages arrive two steps late

An MLP on scikit-learn's digits, split evenly at random; nothing is downloaded. Worker i sends to workers
i + 1, i + 2 and i + 4, and need not receive from them. Paper: Assran et al., arXiv:1811.10792.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    delay: int = 0,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers learn handwritten digits by stochastic gradient push over one-way links.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      delay: the steps for which a message travels while training continues
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.push_sum(
            optax.sgd(learning_rate, momentum=0.9), jd.topology.exponential(workers), delay=delay
        ),
        task=jd.tasks.digits(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
