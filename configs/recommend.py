"""Eight workers train a recommender for 1,000 users.

    jaxdist train configs/recommend.py --algorithm compressed

A matrix factorization on synthetic ratings: 30 of each user for training, 10 for testing, 400 items. Nothing
is downloaded. The noise in the ratings alone gives an RMSE of 0.41.

A worker's batch of 32 ratings has at most 32 of the 400 items, so the 8 % of the entries that `compressed`
sends are all that can differ from zero. With the defaults, gossip does worse than `all_reduce`, because a
worker sees a user in few of its batches, and each worker's Adam handles these rare gradients on its own.

These options for `jaxdist train` are tuned, as configs/README.md describes:

    --algorithm all_reduce --learning-rate 0.02 --epsilon 1e-8
    --algorithm compressed --learning-rate 0.02 --epsilon 1e-8
    --algorithm diloco --learning-rate 0.1 --epsilon 0.01 --outer-momentum 0.8
    --algorithm gossip --learning-rate 0.2 --epsilon 0.01
"""

from typing import Literal

import optax

import jaxdist as jd


def experiment(
    *,
    algorithm: Literal["all_reduce", "compressed", "diloco", "gossip"] = "all_reduce",
    workers: int = 8,
    learning_rate: float = 0.02,
    ratio: float = 0.08,
    period: int = 20,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.9,
    batch_size: int = 32,
    split: Literal["iid", "by_user"] = "iid",
    steps: int = 1500,
    seed: int = 0,
    epsilon: float = 1e-8,
) -> jd.Experiment:
    """Eight workers train a recommender for 1,000 users.

    Args:
      algorithm: the distributed algorithm; compressed sends only the largest entries of the gradient
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
      ratio: the share of a gradient's entries that `compressed` sends
      period: the local steps of DiLoCo between two exchanges
      outer_learning_rate: the learning rate of DiLoCo's outer optimizer
      outer_momentum: the momentum of DiLoCo's outer optimizer
      batch_size: the examples per worker and step
      split: how the examples are divided among the workers; iid means at random
      steps: the number of steps
      seed: the seed of the initial model and of the batches
      epsilon: Adam's epsilon, which has nothing to do with privacy
    """
    inner = optax.adam(optax.cosine_decay_schedule(learning_rate, steps), eps=epsilon)
    outer = optax.sgd(outer_learning_rate, momentum=outer_momentum, nesterov=True)
    algorithms = {
        "all_reduce": lambda: jd.all_reduce(inner),
        "compressed": lambda: jd.all_reduce(inner, compressor=jd.compress.top_k(ratio)),
        "diloco": lambda: jd.diloco(inner, outer, period=period),
        "gossip": lambda: jd.gossip(inner, jd.topology.one_peer_exponential(workers)),
    }
    return jd.Experiment(
        algorithm=algorithms[algorithm](),
        task=jd.tasks.ratings(workers, batch_size=batch_size, split=split, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=500,
    )
