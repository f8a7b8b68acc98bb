"""Measures what the route "exchange" between sites costs in loss, because it compresses twice.

    python -m benchmarks second_compression

Four sites, which are threads, train an MLP to predict the next byte of CPython's standard library.

The settings are untuned, and the last three compressors have error feedback. The loss is in nats per byte,
and the increase is the mean and the range over three seeds.
"""

import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Literal

import jax
import numpy as np
import optax

import jaxdist as jd
from benchmarks.convergence.less_communication import corpus
from benchmarks.harness import environments
from jaxdist.run.options.diloco import COMPRESSORS
from jaxdist.run.reports.comparison import spread
from jaxdist.utils.arguments import check_count

SITES, PERIOD, CONTEXT, SYMBOLS = 4, 20, 6, 128
MODEL = jd.models.MLP((128, SYMBOLS))
Compress = Literal["none", "int8", "int4", "sign", "sparse"]


def windows(split: str, count: int) -> np.ndarray:
    """Random rows of a context and the byte after it."""
    text = np.concatenate([np.fromfile(file, np.uint8) for file in corpus()[split]]) % SYMBOLS
    starts = np.random.default_rng(0).integers(len(text) - CONTEXT, size=(count, 1))
    return text[starts + np.arange(CONTEXT + 1)].astype(np.int32)


def _inputs(rows: Any) -> jax.Array:
    return jax.nn.one_hot(rows[:, :-1], SYMBOLS).reshape(len(rows), -1)


def _loss(params: Any, rows: Any, key: Any) -> Any:
    logits: Any = MODEL.apply(params, _inputs(rows))
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, -1]).mean(), {}


def final_loss(seed: int, steps: int, **joint: Any) -> float:
    """Trains all sites, and returns the test loss of their model. The seed draws weights and batches."""
    rows = windows("train", 400_000)
    shards = np.array_split(np.arange(len(rows)), SITES)
    initial = jax.device_get(MODEL.init(jax.random.key(seed), _inputs(rows[:1])))
    inner = optax.adamw(optax.cosine_decay_schedule(1e-2, steps, 0.1))

    def train(root: Path, site: int) -> Any:
        experiment = jd.Experiment(
            algorithm=jd.diloco(inner, optax.sgd(0.7, 0.5, nesterov=True), period=PERIOD),
            task=jd.tasks.Task(
                init=lambda key: initial,
                loss_fn=_loss,
                stream=jd.data.Stream(rows, shards, batch_size=64, seed=seed),
            ),
            steps=steps,
            workers=SITES,
            save_every=steps,
            writers=(),
            joint=jd.Joint(root / "shared", site=site, sites=SITES, **joint),
        )
        return jd.train(experiment, root / str(site), log=lambda line: None).params

    with tempfile.TemporaryDirectory() as root, ThreadPoolExecutor(SITES) as pool:
        models, test = (
            [*pool.map(partial(train, Path(root)), range(SITES))],
            windows("test", 30_000),
        )
        (loss,) = {float(jax.jit(_loss)(params, test, None)[0]) for params in models}
    print(f"seed {seed}, {joint}: {loss:.4f}", file=sys.stderr, flush=True)
    jax.clear_caches()
    return loss


def measure(
    *,
    compress: tuple[Compress, ...] = ("int8", "int4", "sign", "sparse"),
    seeds: int = 3,
    rounds: int = 30,
) -> str:
    """Measures the table.

    Args:
      compress: the compressors, as configs/language_model.py names them
      seeds: the number of runs of each compressor and route
      rounds: the outer steps of a run
    """
    seeds, steps = check_count("seeds", seeds), PERIOD * check_count("rounds", rounds)
    # The runs share their compiled programs. With a limit on its size, JAX locks the cache for each thread.
    jax.config.update("jax_compilation_cache_dir", str(environments.folder() / "compiled"))
    jax.config.update("jax_compilation_cache_max_size", 10**9)
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
    lines = [
        '| `--compress` | test loss, `"gather"` | test loss, `"exchange"` | increase (%) |',
        "|---|---|---|---|",
    ]
    for name in compress:
        once, twice = (
            [
                final_loss(seed, steps, compressor=COMPRESSORS[name], route=route)
                for seed in range(seeds)
            ]
            for route in ("gather", "exchange")
        )
        increase = 100 * (np.divide(twice, once) - 1)
        change = f"{increase.mean():z.2f} ({increase.min():z.2f} to {increase.max():z.2f})"
        lines.append(f"| `{name}` | {spread(once)} | {spread(twice)} | {change} |")
    return "\n".join(lines)
