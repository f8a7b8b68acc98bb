"""Eight workers learn handwritten digits while nine of ten weights are pruned.

    jaxdist train configs/digits_pruned.py

The smallest weights become zero in steps, until after two thirds of the training 90 % of them are. The others
are trained to the end. An MLP on scikit-learn's digits, split evenly at random; nothing is downloaded.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    sparsity: float = 0.9,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers learn handwritten digits while nine of ten weights are pruned.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      sparsity: the share of the weights that is zero in the end
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    pruned = optax.polynomial_schedule(0.0, sparsity, power=3, transition_steps=2 * steps // 3)
    rule = jd.pruning.magnitude(optax.sgd(learning_rate, momentum=0.9), pruned, every=20)
    return jd.Experiment(
        algorithm=jd.all_reduce(rule),
        task=jd.tasks.digits(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        schedules={"sparsity": pruned},
    )
