"""Eight workers train a recommender for 1,000 users by DiLoCo: one message in 20 steps.

    jaxdist train configs/recommend_diloco.py

A matrix factorization on synthetic ratings: 30 of each user for training, 10 for testing, 400 items. Nothing
is downloaded.

The tuned results in configs/README.md add these options to `jaxdist train`:

    --learning-rate 0.1 --epsilon 0.01 --outer-momentum 0.8
"""

from typing import Literal

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.02,
    period: int = 20,
    batch_size: int = 32,
    split: Literal["iid", "by_user"] = "iid",
    steps: int = 1500,
    seed: int = 0,
    epsilon: float = 1e-8,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.9,
) -> jd.Experiment:
    """Eight workers train a recommender for 1,000 users by DiLoCo: one message in 20 steps.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
      period: the local steps between two exchanges
      batch_size: the examples per worker and step
      split: how the examples are divided among the workers; iid means at random
      steps: the number of steps
      seed: the seed of the initial model and of the batches
      epsilon: Adam's epsilon, which has nothing to do with privacy
      outer_learning_rate: the learning rate of DiLoCo's outer optimizer
      outer_momentum: the momentum of DiLoCo's outer optimizer
    """
    rule = optax.adam(optax.cosine_decay_schedule(learning_rate, steps), eps=epsilon)
    outer = optax.sgd(outer_learning_rate, momentum=outer_momentum, nesterov=True)
    return jd.Experiment(
        algorithm=jd.diloco(rule, outer, period=period),
        task=jd.tasks.ratings(workers, batch_size=batch_size, split=split, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=500,
    )
