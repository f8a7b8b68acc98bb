"""Repeats nanoGPT's recipe for a CPU on Tiny Shakespeare, with its batch of 12 split over four workers.

    python -m benchmarks nanogpt FOLDER

The settings are those of the command with `--device=cpu` in the README of github.com/karpathy/nanoGPT, which
reports a loss of 1.88. FOLDER has `input.txt`, Andrej Karpathy's excerpt of Shakespeare: it is
`data/tinyshakespeare` in a clone of github.com/karpathy/char-rnn. docs/evidence/published.md has the results.

We split each batch over four workers with `jd.all_reduce`, and train `jd.models.GPT` with its biases frozen
at zero. Our model approximates the GELU by a tanh, and nanoGPT's does not.
"""

import argparse
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from numpy.lib.stride_tricks import sliding_window_view

import jaxdist as jd

PUBLISHED = 1.88
WORKERS, BATCH_SIZE, CONTEXT, STEPS, REPORT_STEPS = 4, 12, 64, 2000, 250
EVALUATION_BATCHES = 20  # of nanoGPT's estimate of the loss


def optimizer(params: Any) -> optax.GradientTransformation:
    """AdamW with clipping, warm-up and a cosine decay. Only matrices and embeddings have weight decay."""
    schedule = optax.warmup_cosine_decay_schedule(1e-3 / 101, 1e-3, 100, STEPS, 1e-4)
    matrices = jd.select(params, ["**/kernel", "**/*_embedding"])
    adamw = optax.adamw(schedule, b2=0.99, weight_decay=0.1, mask=matrices)
    return optax.chain(optax.clip_by_global_norm(1.0), adamw)


def train(tokens: np.ndarray, *, seed: int) -> np.ndarray:
    """Trains on 90 % of the tokens; returns the loss of each consecutive window of the others."""
    model = jd.models.GPT(int(tokens.max()) + 1, CONTEXT, layers=4, heads=4, width=128)
    training, validation = np.split(tokens, [int(0.9 * len(tokens))])
    windows, rng = sliding_window_view(training, CONTEXT + 1), np.random.default_rng(seed)

    @jax.jit
    def losses(params: Any, rows: jax.Array) -> jax.Array:
        logits = model.apply(params, rows[:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, 1:]).mean(1)

    params = model.init(jax.random.key(seed), jnp.zeros((1, CONTEXT), int))
    trainer = jd.execute(
        jd.all_reduce(optimizer(params)),
        lambda params, rows, key: (losses(params, rows).mean(), {}),
        workers=WORKERS,
        frozen="**/bias",  # nanoGPT has no biases, so these stay zero
    )
    state = trainer.init(params)
    for step in range(REPORT_STEPS, STEPS + 1, REPORT_STEPS):
        starts = rng.integers(len(windows), size=(REPORT_STEPS, WORKERS, BATCH_SIZE // WORKERS))
        state, metrics = trainer.steps(state, windows[starts])
        print(f"seed {seed}, step {step}: training loss {metrics['loss'].mean():.3f}", flush=True)
    params, rows = trainer.readout(state), sliding_window_view(validation, CONTEXT + 1)[::CONTEXT]
    return np.concatenate([losses(params, rows[i : i + 128]) for i in range(0, len(rows), 128)])


def main() -> None:
    """Prints the validation loss of each seed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    options = parser.parse_args()
    if not (path := options.folder / "input.txt").is_file():
        parser.error(f"{path} does not exist; --help says where to get the data")
    _, tokens = np.unique(np.fromfile(path, np.uint8), return_inverse=True)
    for seed in options.seeds:
        losses = train(tokens.astype(np.int32), seed=seed)
        noise = losses.std() / (EVALUATION_BATCHES * BATCH_SIZE) ** 0.5
        print(
            f"seed {seed}: validation loss {losses.mean():.3f}, published {PUBLISHED}; "
            f"an estimate from {EVALUATION_BATCHES} batches has a standard error of {noise:.3f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
