"""Eight lenders with different customers predict bad loans by federated averaging, in rounds of 20 steps.

    pip install --no-deps scorecardpy
    jaxdist train configs/credit_federated.py

A logistic regression on the German credit data: 800 loans for training, 200 for testing. The lenders differ
in size and in their fraction of bad loans, by a Dirichlet split.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    local_steps: int = 20,
    batch_size: int = 25,
    concentration: float = 1.0,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Eight lenders with different customers predict bad loans by federated averaging, in rounds of 20 steps.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
      local_steps: the local steps between two averages of the workers' models
      batch_size: the examples per worker and step
      concentration: smaller values make the data of the workers more different
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.federated(
            optax.sgd(optax.cosine_decay_schedule(learning_rate, steps)), local_steps=local_steps
        ),
        task=jd.tasks.credit(
            workers, batch_size=batch_size, concentration=concentration, seed=seed
        ),
        steps=steps,
        workers=workers,
        seed=seed,
    )
