"""How many rows of DLRM's tables have a gradient in a step, and what four workers send for them.

Gradients are those of the initial parameters of `configs/recommend_dlrm.py` on the first batch; the second
column is that of the worker with the most rows. Bytes are those that a worker sends in a step, read from
steps compiled for four simulated devices, one for each worker. `top_k` keeps as many entries as the rows of
the second column have.

docs/studies.md says what follows from it:

    python benchmarks/sparse_gradients.py
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

from typing import Any, NamedTuple

import jax
import numpy as np
import optax

import jaxdist as jd

WORKERS, BATCH_SIZES = 4, (32, 128, 512, 2048)
HEAD = (
    "examples of a worker",
    "rows with a gradient",
    "of all four workers",
    "all_reduce",
    "top_k",
    "kept by top_k",
)


class Touched(NamedTuple):
    """The rows with a gradient that is not zero: the most of a worker, those of all workers, and all rows."""

    most: int
    together: int
    rows: int


def touched(task: jd.tasks.Task, params: Any) -> Touched:
    """Counts the rows with a gradient in the first batch."""
    key = jax.random.key(0)

    def of_worker(batch: Any) -> jax.Array:
        gradient = jax.grad(lambda params: task.loss_fn(params, batch, key)[0])(params)
        return (gradient["embeddings"] != 0).any(1)

    rows = np.asarray(jax.jit(jax.vmap(of_worker))(task.stream.batch(0)))
    return Touched(int(rows.sum(1).max()), int(rows.any(0).sum()), rows.shape[1])


def sent(task: jd.tasks.Task, params: Any, compressor: Any = None) -> int:
    """The bytes that a worker sends in a step of `all_reduce`."""
    algorithm = jd.all_reduce(optax.sgd(0.1), compressor=compressor)
    trainer = jd.execute(algorithm, task.loss_fn, workers=WORKERS)
    return jd.audit.inspect(trainer.lower(params, task.stream.batch(0))).sent()


def row(batch_size: int) -> str:
    """A line of the table."""
    task = jd.tasks.clicks(WORKERS, batch_size=batch_size)
    params = jax.jit(task.init)(jax.random.key(0))
    counts = touched(task, params)
    ratio = counts.most / counts.rows
    sparse = jd.compress.error_feedback(jd.compress.top_k(ratio))
    cells = (
        batch_size,
        f"{counts.most:,}",
        f"{counts.together:,} of {counts.rows:,}",
        f"{sent(task, params) / 1e6:.2f} MB",
        f"{sent(task, params, sparse) / 1e6:.2f} MB",
        f"{ratio:.1%}",
    )
    return f"| {' | '.join(map(str, cells))} |"


def main() -> None:
    """Prints a table."""
    jax.config.update("jax_num_cpu_devices", WORKERS)
    print(f"| {' | '.join(HEAD)} |\n{'|---' * len(HEAD)}|")
    for batch_size in BATCH_SIZES:
        print(row(batch_size), flush=True)


if __name__ == "__main__":
    main()
