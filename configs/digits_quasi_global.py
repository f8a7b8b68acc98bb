"""Eight workers on a ring, each with images of two digits only, learn all ten by quasi-global momentum.

    jaxdist train configs/digits_quasi_global.py

An MLP on scikit-learn's digits, sorted by label and cut into shards; nothing is downloaded.
Paper: Lin et al., arXiv:2102.04761.

With ordinary momentum on the same ring, each worker's model is biased towards its own digits. Quasi-global
momentum reduces this bias, and digits_exact_diffusion removes it.
"""

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.5,
    momentum: float = 0.9,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers on a ring, each with images of two digits only, learn all ten by quasi-global momentum.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      momentum: the decay of the quasi-global momentum
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.quasi_global_momentum(
            learning_rate, jd.topology.ring(workers), momentum=momentum
        ),
        task=jd.tasks.digits(workers, batch_size=batch_size, split="by_label", seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
