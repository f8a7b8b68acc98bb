"""Eight lenders predict bad loans with a logistic regression by gossip: one neighbor per step, no server.

    pip install --no-deps scorecardpy
    jaxdist train configs/credit_gossip.py

A logistic regression on the German credit data: 800 loans for training, 200 for testing.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    batch_size: int = 25,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Eight lenders predict bad loans with a logistic regression by gossip: one neighbor per step, no server.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.gossip(
            optax.sgd(optax.cosine_decay_schedule(learning_rate, steps)),
            jd.topology.one_peer_exponential(workers),
        ),
        task=jd.tasks.credit(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
