"""Five hospitals learn to diagnose breast cancer together.

    jaxdist train configs/medicine.py --algorithm federated

A logistic regression on scikit-learn's breast cancer data: 379 patients for training, 190 for testing. The
hospitals differ in size and in their fraction of malignant cases. Nothing is downloaded.
"""

from typing import Literal

import optax

import jaxdist as jd


def experiment(
    *,
    algorithm: Literal["all_reduce", "compressed", "federated", "gossip"] = "all_reduce",
    workers: int = 5,
    learning_rate: float = 0.1,
    ratio: float = 0.1,
    local_steps: int = 20,
    batch_size: int = 16,
    concentration: float = 3.0,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Five hospitals learn to diagnose breast cancer together.

    Args:
      algorithm: the distributed algorithm; compressed sends the largest entries of the gradient, and adds the
        others to the next one
      workers: the number of hospitals
      learning_rate: the peak of the learning rate
      ratio: the share of a gradient's entries that `compressed` sends
      local_steps: the local steps of `federated` between two averages of the workers' models
      batch_size: the examples per worker and step
      concentration: smaller values make the data of the workers more different
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    optimizer = optax.sgd(optax.cosine_decay_schedule(learning_rate, steps))
    algorithms = {
        "all_reduce": lambda: jd.all_reduce(optimizer),
        "compressed": lambda: jd.all_reduce(
            optimizer, compressor=jd.compress.error_feedback(jd.compress.top_k(ratio))
        ),
        "federated": lambda: jd.federated(optimizer, local_steps=local_steps),
        "gossip": lambda: jd.gossip(optimizer, jd.topology.ring(workers)),
    }
    return jd.Experiment(
        algorithm=algorithms[algorithm](),
        task=jd.tasks.hospitals(
            workers, batch_size=batch_size, concentration=concentration, seed=seed
        ),
        steps=steps,
        workers=workers,
        seed=seed,
    )
