"""Trains with each recipe of the guides on sites, and prints the accuracy on the pooled test examples.

    python -m benchmarks site_recipes    # about 15 minutes of one core

Four sites, which are threads, have 10, 20, 30 and 40 % of the handwritten digits of scikit-learn.
"""

import dataclasses
import sys
import tempfile
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from sklearn.datasets import load_digits

import jaxdist as jd

SITES, PERIOD, STEPS, GOOD = 4, 20, 1000, 0.9
MODEL, INNER = jd.models.MLP((64, 10)), optax.adamw(1e-3)
diloco = partial(jd.diloco, INNER, optax.sgd(0.7, momentum=0.5), period=PERIOD)
SPARSE = jd.compress.error_feedback(jd.compress.chunked_top_k(64, chunk=4096, bits=2), decay=0.95)


class Recipe(NamedTuple):
    """An algorithm, and further arguments of `jd.Joint` and of the experiment.

    Attributes:
      step_seconds: the time of a step, which is three times as long at site 0.
      is_faulty: whether site 0 has wrong labels, and inputs that are 1,000 times too large.
    """

    algorithm: jd.Algorithm
    joint: Mapping[str, Any] = {}
    experiment: Mapping[str, Any] = {}
    step_seconds: float = 0.0
    is_faulty: bool = False


RECIPES = {
    "diloco": Recipe(diloco()),
    "federated": Recipe(jd.federated(optax.sgd(0.1), local_steps=PERIOD)),
    "ring": Recipe(jd.local_sgd(INNER, period=PERIOD), {"topology": jd.topology.ring(SITES)}),
    "early_stopping": Recipe(
        diloco(),
        experiment={
            "stop": jd.early_stopping("test/accuracy", patience=5),
            "evaluate_every": 100,
            "steps": 9000,
        },
    ),
    "quorum": Recipe(diloco(), {"quorum": 3}, step_seconds=0.01),
    "round_seconds": Recipe(diloco(), {"quorum": 1, "round_seconds": 2.0}, step_seconds=0.08),
    "int8": Recipe(diloco(), {"compressor": jd.compress.int8()}),
    "sparse": Recipe(jd.diloco(INNER, optax.sgd(1.0), period=PERIOD), {"compressor": SPARSE}),
    "clip": Recipe(jd.federated(optax.sgd(0.1), local_steps=PERIOD, clip=1.0), is_faulty=True),
    "centered_clipping": Recipe(diloco(reducer=jd.robust.centered_clipping(1.0)), is_faulty=True),
    "median": Recipe(diloco(reducer=jd.robust.median()), is_faulty=True),
}


@dataclasses.dataclass(frozen=True)
class Paced:
    """A stream whose batches take their time."""

    stream: jd.data.Stream
    seconds: float
    workers = 1

    def batch(self, step: int) -> Any:
        """The batch of a step."""
        time.sleep(self.seconds)
        return self.stream.batch(step)


def _logits(params: Any, batch: Any) -> Any:
    return MODEL.apply(params, batch["x"])


def _loss(params: Any, batch: Any, key: Any) -> Any:
    return optax.softmax_cross_entropy_with_integer_labels(
        _logits(params, batch), batch["label"]
    ).mean(), {}


def train(recipe: Recipe, root: Path, site: int) -> float:
    """Trains one site, and returns the pooled accuracy of its final model."""
    x, label = map(np.asarray, load_digits(return_X_y=True))
    rows = np.split(np.random.default_rng(0).permutation(len(x)), [180, 540, 1080])[site]
    test, mine = (
        {"x": (x[i] / 16).astype(np.float32), "label": label[i].astype(np.int32)}
        for i in np.split(rows, [len(rows) // 5])
    )
    if recipe.is_faulty and site == 0:
        mine = {"x": 1000 * mine["x"], "label": 9 - mine["label"]}
    stream = jd.data.Stream(mine, [np.arange(len(mine["x"]))], batch_size=32, seed=site)
    task = jd.tasks.Task(
        init=lambda key: MODEL.init(key, test["x"][:1]),
        loss_fn=_loss,
        stream=jd.data.ProcessLocal(
            Paced(stream, recipe.step_seconds * (1 if site else 3)), workers=SITES
        ),
        evaluations={"test": jd.tasks.evaluation.accuracy(_logits, test)},
    )
    weight = None if recipe.is_faulty else len(mine["x"])
    joint = jd.Joint(
        root / "shared", site=site, sites=SITES, weight=weight, share_metrics=True, **recipe.joint
    )
    options: dict[str, Any] = {
        "steps": STEPS,
        "evaluate_every": STEPS,
        "steps_per_call": 1,
        **recipe.experiment,
    }
    experiment = jd.Experiment(
        algorithm=recipe.algorithm, task=task, workers=SITES, joint=joint, writers=(), **options
    )
    return jd.train(experiment, root / str(site), log=lambda line: None).last[
        "test/pooled_accuracy"
    ]


def main(names: list[str]) -> None:
    """Runs some recipes, or all, and fails unless each gives one good model."""
    jax.config.update("jax_enable_compilation_cache", False)  # Threads cannot have a cache each.
    are_good = True
    for name in names or RECIPES:
        with tempfile.TemporaryDirectory() as root, ThreadPoolExecutor(SITES) as pool:
            (accuracy,) = {*pool.map(partial(train, RECIPES[name], Path(root)), range(SITES))}
        print(f"{name}: {accuracy:.1%}", flush=True)
        are_good &= accuracy >= GOOD
    sys.exit(not are_good)


if __name__ == "__main__":
    main(sys.argv[1:])
