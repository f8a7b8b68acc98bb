"""Eight workers learn to recognize digits with a residual network by DiLoCo: an outer step every 20 steps.

    jaxdist train configs/vision_diloco.py
    jaxdist train configs/vision_diloco.py --model vit

The same as vision_all_reduce with one message in 20 steps.

The learning rates are not tuned.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    model: str = "resnet",
    learning_rate: float = 0.1,
    period: int = 20,
    batch_size: int = 32,
    steps: int = 200,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers learn digits with a residual network by DiLoCo: an outer step every 20 steps.

    Args:
      workers: the number of workers, each with its own part of the data
      model: the architecture
      learning_rate: the learning rate of each worker's optimizer
      period: the local steps between two exchanges
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.diloco(
            optax.sgd(learning_rate, momentum=0.9),
            optax.sgd(0.7, momentum=0.9, nesterov=True),
            period=period,
        ),
        task=jd.tasks.digits(workers, model=model, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        execution=jd.Execution(spread_examples="auto"),
    )
