"""Eight workers of unequal speed learn handwritten digits by asynchronous local SGD, in simulated time.

    jaxdist train configs/digits_asynchronous.py

A step takes the first worker 1 simulated second, and the last one 4. Each takes as many local steps as fit
into 20 s, and a server takes an outer step for each update, with a momentum that moves once in eight.
The clock is simulated: on the devices all workers run in lockstep.
"""

import numpy as np
import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.3,
    local_steps: int = 20,
    slower: float = 4.0,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers of unequal speed learn handwritten digits by asynchronous local SGD, in simulated time.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      local_steps: the local steps of the fastest worker between two updates; slower ones take fewer
      slower: how many times longer a step of the slowest worker takes than one of the fastest
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    clock = jd.clock.speeds((1 / np.linspace(1, slower, workers)).tolist())
    return jd.Experiment(
        algorithm=jd.asynchronous_local(
            optax.sgd(learning_rate),
            jd.delayed_nesterov(0.7, 0.5, every=workers),
            clock=clock,
            local_steps=jd.steps_by_speed(local_steps, clock),
        ),
        task=jd.tasks.digits(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
    )
