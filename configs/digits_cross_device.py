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
    """The experiment; its keywords are command-line options."""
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
