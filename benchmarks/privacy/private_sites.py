"""The accuracy of three sites with DP-SGD on the breast cancer data, together and each alone.

The sites are threads. The data are those of `jd.data.breast_cancer` (Wolberg et al., UCI, CC BY 4.0).
"""

import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import jax
import numpy as np
import optax

import jaxdist as jd
from benchmarks.harness import environments
from jaxdist.run.reports.comparison import spread
from jaxdist.utils.arguments import check_count

SITES, STEPS, PERIOD, BATCH, LEARNING_RATE = 3, 50, 10, 32, 0.5


def _loss(params, batch, key):
    logits = batch["x"] @ params["w"] + params["b"]
    return optax.sigmoid_binary_cross_entropy(logits, batch["y"]).mean(), {}


def accuracy(root: Path, seed: int, epsilon: float | None, site: int, *, is_alone: bool) -> float:
    """Trains a logistic regression, and returns its accuracy on all test patients in percent."""
    table = jd.data.breast_cancer.load(seed=seed)
    shards = jd.data.split.iid(len(table.train_labels), SITES, seed=seed)
    examples = {"x": table.train_features, "y": table.train_labels.astype(np.float32)}
    stream = jd.data.Stream(
        examples, [shards[site]] if is_alone else shards, batch_size=BATCH, seed=seed
    )
    ledger = root / f"{site}.ledger"
    experiment = jd.Experiment(
        algorithm=jd.federated(optax.sgd(LEARNING_RATE), local_steps=PERIOD),
        task=jd.tasks.Task(
            lambda key: {"w": np.zeros(30, np.float32), "b": np.float32(0)}, _loss, stream
        ),
        steps=STEPS,
        workers=stream.workers,
        writers=(),
        joint=None if is_alone else jd.Joint(root / "shared", site=site, sites=SITES),
        privacy=epsilon and jd.DPSGD(epsilon=epsilon, delta=1e-5, clip_norm=1, ledger=ledger),
    )
    params = jd.train(experiment, root / str(site), log=lambda line: None).params
    return 100 * float(
        np.mean((table.test_features @ params["w"] + params["b"] > 0) == table.test_labels)
    )


def _row(seed: int, epsilon: float | None) -> list[float]:
    with tempfile.TemporaryDirectory() as root, ThreadPoolExecutor(SITES) as pool:
        (together,) = {
            *pool.map(partial(accuracy, Path(root), seed, epsilon, is_alone=False), range(SITES))
        }
        alone = [
            accuracy(Path(root, "alone"), seed, epsilon, x, is_alone=True) for x in range(SITES)
        ]
    print(f"seed {seed}, epsilon {epsilon}: {together:.1f} %", file=sys.stderr, flush=True)
    return [together, *alone]


def measure(*, epsilons: tuple[float, ...] = (1, 3, 8), seeds: int = 5) -> str:
    """Measures the table.

    Args:
      epsilons: the rows besides that without privacy
      seeds: the number of splits into test patients and sites
    """
    # The runs share their compiled programs. With a limit on its size, JAX locks the cache for each thread.
    jax.config.update("jax_compilation_cache_dir", str(environments.folder() / "compiled"))
    jax.config.update("jax_compilation_cache_max_size", 10**9)
    jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
    lines = [
        "| epsilon | three sites | site 0 alone | site 1 alone | site 2 alone |",
        "|---" * 5 + "|",
    ]
    for epsilon in (*epsilons, None):
        columns = zip(
            *(_row(seed, epsilon) for seed in range(check_count("seeds", seeds))), strict=True
        )
        lines.append(
            f"| {f'{epsilon:g}' if epsilon else 'no privacy'} | {' | '.join(map(spread, columns))} |"
        )
        jax.clear_caches()
    return "\n".join(lines)
