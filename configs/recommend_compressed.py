"""The same as recommend_all_reduce, but only the entries of the gradient that are not zero are sent.

    jaxdist train configs/recommend_compressed.py

A matrix factorization on synthetic ratings: 30 of each user for training, 10 for testing, 400 items. Nothing
is downloaded.
A worker's batch of 32 ratings has at most 32 of the 400 items, so 8 % of the entries are all that can differ
from zero.

The tuned results in configs/README.md add these options to `jaxdist train`:

    --learning-rate 0.02 --epsilon 1e-8
"""

from typing import Literal

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.02,
    ratio: float = 0.08,
    batch_size: int = 32,
    split: Literal["iid", "by_user"] = "iid",
    steps: int = 1500,
    seed: int = 0,
    epsilon: float = 1e-8,
) -> jd.Experiment:
    """The same as recommend_all_reduce, but only the entries of the gradient that are not zero are sent.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
      ratio: the share of a gradient's entries that is sent
      batch_size: the examples per worker and step
      split: how the examples are divided among the workers; iid means at random
      steps: the number of steps
      seed: the seed of the initial model and of the batches
      epsilon: Adam's epsilon, which has nothing to do with privacy
    """
    rule = optax.adam(optax.cosine_decay_schedule(learning_rate, steps), eps=epsilon)
    return jd.Experiment(
        algorithm=jd.all_reduce(rule, compressor=jd.compress.top_k(ratio)),
        task=jd.tasks.ratings(workers, batch_size=batch_size, split=split, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=500,
    )
