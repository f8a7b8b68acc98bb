"""Five hospitals learn to diagnose breast cancer by gossip on a ring, without a server.

    jaxdist train configs/medicine_gossip.py

A logistic regression on scikit-learn's breast cancer data: 379 patients for training, 190 for testing. The
hospitals differ in size and in their fraction of malignant cases. Nothing is downloaded.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 5,
    learning_rate: float = 0.1,
    batch_size: int = 16,
    concentration: float = 3.0,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Five hospitals learn to diagnose breast cancer by gossip on a ring, without a server.

    Args:
      workers: the number of hospitals
      learning_rate: the peak of the learning rate
      batch_size: the examples per worker and step
      concentration: smaller values make the data of the workers more different
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.gossip(
            optax.sgd(optax.cosine_decay_schedule(learning_rate, steps)), jd.topology.ring(workers)
        ),
        task=jd.tasks.hospitals(
            workers, batch_size=batch_size, concentration=concentration, seed=seed
        ),
        steps=steps,
        workers=workers,
        seed=seed,
    )
