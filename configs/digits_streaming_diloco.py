"""Eight workers learn handwritten digits by Streaming DiLoCo, sending half of the model every 10 steps.

    jaxdist train configs/digits_streaming_diloco.py

An MLP on scikit-learn's digits, split evenly at random; nothing is downloaded.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    learning_rate: float = 0.1,
    period: int = 20,
    fragments: int = 2,
    delay: int = 2,
    blend: float = 0.5,
    batch_size: int = 32,
    steps: int = 600,
    seed: int = 0,
    overlap: bool = False,
) -> jd.Experiment:
    """Eight workers learn handwritten digits by Streaming DiLoCo, sending half of the model every 10 steps.

    Args:
      workers: the number of workers, each with its own part of the data
      learning_rate: the learning rate of each worker's optimizer
      period: the local steps between two exchanges
      fragments: the number of parts in which the model is sent
      delay: the steps for which a message travels while training continues
      blend: the share of its own fragment that a worker keeps when the global one arrives
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
      overlap: ask XLA to overlap communication with computation
    """
    return jd.Experiment(
        algorithm=jd.streaming_diloco(
            optax.sgd(learning_rate, momentum=0.9),
            optax.sgd(0.7, momentum=0.9, nesterov=True),
            period=period,
            fragments=fragments,
            delay=delay,
            blend=blend,
        ),
        task=jd.tasks.digits(workers, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        execution=jd.Execution(overlap=overlap),
    )
