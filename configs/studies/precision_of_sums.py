"""Compares gradients that are summed in bfloat16 with gradients that are summed in float32.

    python configs/studies/precision_of_sums.py

A small transformer learns bytes, as in configs/gpt.py, with one window of 64 bytes for each worker
and step. Both runs of a seed begin with the same parameters and get the same batches.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro

import jaxdist as jd

COMPRESSORS: dict[str, Any] = {
    "float32": None,
    "bfloat16": jd.compress.cast(jnp.bfloat16, summed=True),
}


def losses(task: jd.tasks.Task, compressor: Any, *, workers: int, steps: int) -> np.ndarray:
    """The training loss of every step."""
    algorithm = jd.all_reduce(optax.adamw(1e-3), compressor=compressor)
    trainer = jd.execute(algorithm, task.loss_fn, workers=workers)
    state, seen = trainer.init(task.init(jax.random.key(0))), []
    for step in range(steps):
        batch = jax.tree.map(lambda x: x[0], task.stream.batches(step, 1))
        state, metrics = trainer.step(state, batch)
        seen.append(metrics["loss"])
    return np.array(seen)


def study(*, workers: int = 8, steps: int = 600, last: int = 200, seeds: int = 3) -> None:
    """Trains with both and prints the losses at the end.

    Args:
      workers: the number of workers.
      steps: of every run.
      last: the steps whose mean loss is compared.
      seeds: the number of seeds.
    """
    print(f"{'seed':6}" + "".join(f"{name:>12}" for name in COMPRESSORS))
    for seed in range(seeds):
        task = jd.tasks.text(workers, batch_size=1, seed=seed)
        ends = [
            losses(task, how, workers=workers, steps=steps)[-last:].mean()
            for how in COMPRESSORS.values()
        ]
        print(f"{seed:<6}" + "".join(f"{end:12.4f}" for end in ends), flush=True)


if __name__ == "__main__":
    tyro.cli(study)
