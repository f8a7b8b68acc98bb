"""Eight workers on a ring, each with images of two digits only, learn all ten by exact diffusion.

    jaxdist train configs/digits_exact_diffusion.py

An MLP on scikit-learn's digits, sorted by label and cut into shards; nothing is downloaded.
Paper: Yuan et al., arXiv:1702.05122.

Plain gossip on the same ring biases each worker's model towards its own digits, and exact diffusion removes
this bias without sending more.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.5,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers on a ring, each with images of two digits only, learn all ten by exact diffusion.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.exact_diffusion(
            optax.sgd(learning_rate, momentum=0.9), jd.topology.ring(workers)
        ),
        task=jd.tasks.digits(workers, batch_size=batch_size, split="by_label", seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
