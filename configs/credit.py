"""Eight lenders predict bad loans with a logistic regression.

    pip install --no-deps scorecardpy
    jaxdist train configs/credit.py
    jaxdist train configs/credit.py --algorithm federated --concentration 1 --workdir runs/non_iid

The German credit data have 800 loans for training, and 200 for testing. With `--concentration` the lenders
differ in size and in their fraction of bad loans, by a Dirichlet split.
"""

from typing import Literal

import optax

import jaxdist as jd


def experiment(
    *,
    algorithm: Literal["all_reduce", "compressed", "federated", "gossip"] = "all_reduce",
    workers: int = 8,
    learning_rate: float = 0.1,
    ratio: float = 0.1,
    local_steps: int = 20,
    concentration: float | None = None,
    batch_size: int = 25,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Eight lenders predict bad loans with a logistic regression.

    Args:
      algorithm: the distributed algorithm; compressed sends the largest entries of the gradient, and adds the
        others to the next one
      workers: the number of workers, each with its own part of the data
      learning_rate: the peak of the learning rate
      ratio: the share of a gradient's entries that `compressed` sends
      local_steps: the local steps of `federated` between two averages of the workers' models
      concentration: smaller values make the data of the workers more different (default: an IID split)
      batch_size: the examples per worker and step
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
        "gossip": lambda: jd.gossip(optimizer, jd.topology.one_peer_exponential(workers)),
    }
    return jd.Experiment(
        algorithm=algorithms[algorithm](),
        task=jd.tasks.credit(
            workers, batch_size=batch_size, concentration=concentration, seed=seed
        ),
        steps=steps,
        workers=workers,
        seed=seed,
    )
