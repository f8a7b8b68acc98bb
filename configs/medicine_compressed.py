"""Five hospitals learn to diagnose breast cancer together and send only a tenth of their gradients' entries.

    jaxdist train configs/medicine_compressed.py

The same as medicine_all_reduce, but each hospital sends its largest entries, and adds the others to its next
gradient.
"""

import optax

import jaxdist as jd


def experiment(
    *,
    workers: int = 5,
    learning_rate: float = 0.1,
    ratio: float = 0.1,
    batch_size: int = 16,
    concentration: float = 3.0,
    steps: int = 400,
    seed: int = 0,
) -> jd.Experiment:
    """Five hospitals learn to diagnose breast cancer, and send only a tenth of their gradients' entries.

    Args:
      workers: the number of hospitals
      learning_rate: the peak of the learning rate
      ratio: the share of a gradient's entries that is sent
      batch_size: the examples per worker and step
      concentration: smaller values make the data of the workers more different
      steps: the number of steps
      seed: the seed of the initial model and of the batches
    """
    return jd.Experiment(
        algorithm=jd.all_reduce(
            optax.sgd(optax.cosine_decay_schedule(learning_rate, steps)),
            compressor=jd.compress.error_feedback(jd.compress.top_k(ratio)),
        ),
        task=jd.tasks.hospitals(
            workers, batch_size=batch_size, concentration=concentration, seed=seed
        ),
        steps=steps,
        workers=workers,
        seed=seed,
    )
