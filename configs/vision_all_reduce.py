"""Eight workers learn to recognize digits with a residual network: the mean of all gradients in every step.

    jaxdist train configs/vision_all_reduce.py
    jaxdist train configs/vision_all_reduce.py --model vit

The baseline of the other vision configs, on scikit-learn's digits of 8x8 pixels; nothing is downloaded.
The models are mlp, resnet, vit and inception; their sizes are those of `jd.tasks.digits`.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 8,
    model: str = "resnet",
    learning_rate: float = 0.1,
    batch_size: int = 32,
    steps: int = 200,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers learn digits with a residual network: the mean of all gradients in every step.

    Args:
      workers: the number of workers, each with its own part of the data
      model: the architecture
      learning_rate: the learning rate of each worker's optimizer
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(learning_rate, momentum=0.9)),
        task=jd.tasks.digits(workers, model=model, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        execution=jd.Execution(spread_examples="auto"),
    )
