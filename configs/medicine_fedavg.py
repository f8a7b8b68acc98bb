"""Five hospitals learn to diagnose breast cancer by federated averaging, in rounds of 20 steps.

    jaxdist train configs/medicine_fedavg.py

A logistic regression on scikit-learn's breast cancer data: 379 patients for training, 190 for testing. The
hospitals differ in size and in their fraction of malignant cases. Nothing is downloaded.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 5,
    learning_rate: float = 0.1,
    local_steps: int = 20,
    batch_size: int = 16,
    concentration: float = 3.0,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Five hospitals learn to diagnose breast cancer by federated averaging, in rounds of 20 steps.

    Args:
      workers: the number of hospitals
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
        task=jd.tasks.hospitals(
            workers, batch_size=batch_size, concentration=concentration, seed=seed
        ),
        steps=steps,
        workers=workers,
        seed=seed,
    )
