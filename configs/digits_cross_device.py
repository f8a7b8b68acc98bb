"""128 clients learn handwritten digits by SCAFFOLD; eight of them take part in each round.

    jaxdist train configs/digits_cross_device.py

An MLP on scikit-learn's digits; a client has about eleven images, mostly of one or two digits. Nothing is
downloaded.

The learning rate is not tuned.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    clients: int = 128,
    learning_rate: float = 0.2,
    local_steps: int = 5,
    batch_size: int = 8,
    steps: int = 1000,
    seed: int = 0,
) -> jd.Experiment:
    """128 clients learn handwritten digits by SCAFFOLD; eight of them take part in each round.

    Args:
      workers: the number of clients that take part in a round
      clients: the number of clients, which take turns on the workers
      learning_rate: the learning rate of each worker's optimizer
      local_steps: the local steps between two averages of the workers' models
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    cohort = jd.cohort(clients, workers, seed)
    return jd.Experiment(
        algorithm=jd.federated(
            optax.sgd(learning_rate),
            local_steps=local_steps,
            clients=clients,
            correction=jd.scaffold(),
            seed=seed,
        ),
        task=jd.tasks.digits(
            workers,
            batch_size=batch_size,
            split="dirichlet",
            seed=seed,
            cohort=cohort,
            local_steps=local_steps,
        ),
        steps=steps,
        workers=workers,
        seed=seed,
    )
