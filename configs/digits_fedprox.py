"""Eight clients with different digits learn by FedProx: federated averaging with a proximal term.

    jaxdist train configs/digits_fedprox.py

An MLP on scikit-learn's digits, split unevenly: one or two clients have most images of a digit. Nothing is
downloaded.

The proximal term does not improve on digits_fedavg here.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.8,
    mu: float = 0.01,
    local_steps: int = 20,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Eight clients with different digits learn by FedProx: federated averaging with a proximal term.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      mu: how strongly FedProx pulls a client towards the global model
      local_steps: the local steps between two averages of the workers' models
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.federated(
            optax.sgd(learning_rate), local_steps=local_steps, correction=jd.fedprox(mu)
        ),
        task=jd.tasks.digits(workers, batch_size=batch_size, split="dirichlet", seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
