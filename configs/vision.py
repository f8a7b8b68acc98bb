"""Eight workers learn to recognize digits with a residual network.

    jaxdist train configs/vision.py
    jaxdist train configs/vision.py --algorithm diloco --model vit --workdir runs/vit

The images are scikit-learn's digits of 8x8 pixels; nothing is downloaded. The models are mlp, resnet, vit and
inception; their sizes are those of `jd.tasks.digits`. The learning rates are not tuned.
"""

from typing import Literal

import optax

import jaxdist as jd


def experiment(
    *,
    algorithm: Literal["all_reduce", "compressed", "diloco", "gossip"] = "all_reduce",
    workers: int = 8,
    model: str = "resnet",
    learning_rate: float = 0.1,
    period: int = 20,
    batch_size: int = 32,
    steps: int = 200,
    seed: int = 0,
) -> jd.Experiment:
    """Eight workers learn to recognize digits with a residual network.

    Args:
      algorithm: the distributed algorithm; compressed is DiLoCo with int4 messages and error feedback
      workers: the number of workers, each with its own part of the data
      model: the architecture
      learning_rate: the learning rate of each worker's optimizer
      period: the local steps of DiLoCo between two exchanges
      batch_size: the examples per worker and step
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    inner = optax.sgd(learning_rate, momentum=0.9)
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True)
    int4 = jd.compress.error_feedback(jd.compress.int4())
    algorithms = {
        "all_reduce": lambda: jd.all_reduce(inner),
        "compressed": lambda: jd.diloco(inner, outer, period=period, compressor=int4),
        "diloco": lambda: jd.diloco(inner, outer, period=period),
        "gossip": lambda: jd.gossip(inner, jd.topology.one_peer_exponential(workers)),
    }
    return jd.Experiment(
        algorithm=algorithms[algorithm](),
        task=jd.tasks.digits(workers, model=model, batch_size=batch_size, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        execution=jd.Execution(spread_examples="auto"),
    )
