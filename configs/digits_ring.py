"""Eight workers on a ring learn handwritten digits by D-PSGD, which overlaps sending and computing.

    jaxdist train configs/digits_ring.py

An MLP on scikit-learn's digits, split evenly at random; nothing is downloaded. The parameters that a
worker sends do not depend on the gradient of the same step. Paper: Lian et al., arXiv:1705.09056.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers on a ring learn handwritten digits by D-PSGD, which overlaps sending and computing.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.gossip(
            optax.sgd(learning_rate, momentum=0.9),
            jd.topology.ring(workers),
            order="combine_while_adapt",
        ),
        task=jd.tasks.digits(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
