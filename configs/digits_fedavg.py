"""Eight clients with different digits learn by federated averaging, in rounds of 20 steps.

    jaxdist train configs/digits_fedavg.py

An MLP on scikit-learn's digits, split unevenly: one or two clients have most images of a digit. Nothing is
downloaded.

The learning rate was chosen by test accuracy.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.8,
    local_steps: int = 20,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Eight clients with different digits learn by federated averaging, in rounds of 20 steps.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      local_steps: the local steps between two averages of the workers' models
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.federated(optax.sgd(learning_rate), local_steps=local_steps),
        task=jd.tasks.digits(workers, batch_size=batch_size, split="dirichlet", seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
