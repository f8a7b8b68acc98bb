"""Language modeling: four workers predict the next byte, and exchange their models only every 20 steps.

    jaxdist train language.py --file novel.txt

Without a file the text is the Python language reference. To get started, pass your own text, then choose a
larger model. At the end of a run the model writes a text into `samples/` of the run's folder.
"""

from pathlib import Path

import optax

import jaxdist as jd


def experiment(
    *,
    file: Path | None = None,
    layers: int = 2,
    width: int = 128,
    context: int = 64,
    workers: int = 4,
    learning_rate: float = 3e-3,
    period: int = 20,
    batch_size: int = 8,
    steps: int = 200,
    seed: int = 0,
) -> jd.Experiment:
    """Trains a small GPT with DiLoCo.

    Args:
      file: your text (default: the Python language reference)
      layers: the number of blocks
      width: of the model, a multiple of 32
      context: the tokens of a row
      workers: the number of workers
      learning_rate: the learning rate of the optimizer
      period: the local steps between two outer steps
      batch_size: examples per worker and step
      steps: the steps of the whole run
      seed: of the parameters and the order of the data
    """
    model = jd.models.GPT(
        vocabulary=256, context=context, layers=layers, heads=width // 32, width=width
    )
    return jd.Experiment(
        algorithm=jd.diloco(
            optax.adamw(learning_rate),
            optax.sgd(0.7, momentum=0.5, nesterov=True),
            period=period,
        ),
        task=jd.tasks.text(workers, model=model, batch_size=batch_size, file=file, seed=seed),
        steps=steps,
        workers=workers,
        seed=seed,
        execution=jd.Execution(spread_examples="auto"),
    )
