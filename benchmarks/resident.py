"""Steps a second with batches from the host and with examples that stay on the devices.

    python benchmarks/resident.py [--steps 300] [--devices 1]

MLPs with one hidden layer, 8 workers with 32 images each, the loop of `jaxdist train` without its records.
Both ways see the same batches. The order alternates, the best of three is printed.
docs/benchmarks.md has the results.
"""

import argparse
import time

import jax
import numpy as np
import optax

import jaxdist as jd
from jaxdist.run.loop import input_pipeline

WORKERS, BATCH = 8, 32


def drawn(size: int, count: int) -> jd.tasks.Task:
    """A task on random images of size x size."""
    draw = np.random.default_rng(0)
    examples = {
        "image": draw.integers(0, 256, (count, size, size, 1)).astype(np.uint8),
        "label": draw.integers(0, 10, count).astype(np.int32),
    }
    return jd.tasks.images(
        examples, examples, workers=WORKERS, batch_size=BATCH, split="iid", concentration=1.0,
        seed=0, white=255,
    )  # fmt: skip


def rate(task: jd.tasks.Task, *, resident: bool, steps: int) -> float:
    """Steps a second, after ten that compile and warm up."""
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), task.loss_fn, workers=WORKERS)
    state = trainer.init(task.init(jax.random.key(0)))
    with input_pipeline.batches(
        task.stream, trainer, lambda step: range(step, step + 1), resident=resident
    ) as batches:
        for _ in range(10):
            state, metrics = trainer.step(state, next(batches)[1])
        jax.block_until_ready(state)
        began = time.monotonic()
        for _ in range(steps):
            state, metrics = trainer.step(state, next(batches)[1])
        jax.block_until_ready((state, metrics))
        return steps / (time.monotonic() - began)


def main() -> None:
    """Measures and prints a table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--devices", type=int, default=1, help="simulated, on CPU")
    options = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", options.devices)
    print("images       host  resident  (steps a second)")
    for size, count in ((8, 1437), (28, 60_000)):
        task = drawn(size, count)
        best = {False: 0.0, True: 0.0}
        for _ in range(3):
            for resident in best:
                best[resident] = max(
                    best[resident], rate(task, resident=resident, steps=options.steps)
                )
        print(f"{size:2} x {size:2}  {best[False]:9.0f} {best[True]:9.0f}", flush=True)


if __name__ == "__main__":
    main()
