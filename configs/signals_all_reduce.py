"""Eight workers learn to classify signals by averaging their gradients in every step: the baseline.

    jaxdist train configs/signals_all_reduce.py --model cnn

The data set is MNIST-1D (Greydanus and Kobak, arXiv:2011.14439). It needs the package mnist1d:
`pip install 'jaxdist[mnist1d]'`.

The training recipe is that of the authors, except that a step has 104 signals instead of 100, each epoch is
shuffled again, and Flax initializes the parameters. docs/evidence/published.md compares the accuracy of each
`--model` with the published one.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    model: str = "cnn",
    shuffled: bool = False,
    split: str = "iid",
    learning_rate: float = 0.01,
    batch_size: int = 13,
    steps: int = 6000,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers learn to classify signals by averaging their gradients in every step: the baseline.

    Args:
      workers: the number of workers, each with its own part of the data
      model: the architecture
      shuffled: apply one fixed permutation to the samples of every signal
      split: how the examples are divided among the workers; iid means at random
      learning_rate: the learning rate of each worker's optimizer
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.adam(learning_rate)),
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
