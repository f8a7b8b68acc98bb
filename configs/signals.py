"""Eight workers learn to classify one-dimensional signals.

    jaxdist train configs/signals.py --model cnn
    jaxdist train configs/signals.py --algorithm diloco --split by_label --workdir runs/by_label

The data set is MNIST-1D (Greydanus and Kobak, arXiv:2011.14439). It needs the package mnist1d:
`pip install 'jaxdist[mnist1d]'`. With `--split by_label` a worker has signals of two or three classes.

The defaults are the recipe of the authors, except that a step has 104 signals instead of 100, each epoch is
shuffled again, and Flax initializes the parameters. docs/evidence/published.md compares the accuracy of each
`--model` with the published one. The learning rates are not tuned for the other algorithms.
"""

from typing import Literal

import optax

import jaxdist as jd


def experiment(
    *,
    algorithm: Literal["all_reduce", "compressed", "diloco", "gossip"] = "all_reduce",
    workers: int = 8,
    model: str = "cnn",
    shuffled: bool = False,
    split: str = "iid",
    learning_rate: float = 0.01,
    period: int = 20,
    batch_size: int = 13,
    steps: int = 6000,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers learn to classify one-dimensional signals.

    Args:
      algorithm: the distributed algorithm; compressed is DiLoCo with int4 messages and error feedback
      workers: the number of workers, each with its own part of the data
      model: the architecture
      shuffled: apply one fixed permutation to the samples of every signal
      split: how the examples are divided among the workers; iid means at random
      learning_rate: the learning rate of each worker's optimizer
      period: the local steps of DiLoCo between two exchanges
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    inner = optax.adam(learning_rate)
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True)
    int4 = jd.compress.error_feedback(jd.compress.int4())
    algorithms = {
        "all_reduce": lambda: jd.all_reduce(inner),
        "compressed": lambda: jd.diloco(inner, outer, period=period, compressor=int4),
        "diloco": lambda: jd.diloco(inner, outer, period=period),
        "gossip": lambda: jd.gossip(inner, jd.topology.one_peer_exponential(workers)),
    }
    return jd.Experiment(
        algorithm=algorithms[algorithm](),
        task=jd.tasks.signals(
            workers, model=model, shuffled=shuffled, batch_size=batch_size, split=split, seed=seed
        ),
        steps=steps,
        workers=workers,
        seed=seed,
        evaluate_every=250,
        save_every=3000,
        resident=True,
    )
