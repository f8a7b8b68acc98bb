"""Tunes data parallelism and the recipe for sites with the same search, in one launch with a small model.

    python -m benchmarks site_tuning

Four workers train the smallest Llama of configs/language_model.py on the source of CPython's standard
library. Finished runs are kept in `runs/four_sites`, so a stopped command continues where it was.
"""

import itertools
import json
import math
import platform
import sys
import sysconfig
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import jax

import jaxdist as jd
from benchmarks.harness.provenance import load_or_run
from jaxdist.run.config import config_module
from jaxdist.run.config.recipes import format_flags
from jaxdist.run.options.diloco import COMPRESSORS
from jaxdist.utils.arguments import check_count

CONFIG = Path(__file__).resolve().parents[2] / "configs" / "language_model.py"
FOLDER, SITES, TRIALS = Path("runs/four_sites"), 4, 16
LIBRARY = sysconfig.get_path("stdlib")
Options = dict[str, Any]
# 1,200 steps of 1,024 bytes are 10.7 tokens for each of the 115,008 parameters.
SMALL = {"width": 64, "context": 64, "batch_size": 4, "steps": 1200, "test_windows": 2048}
INNER = {"learning_rate": 0.016, "momentum": 0.9, "decay_to": 0.03, "warmup": 0.1}
# Where the search begins. Error feedback would hold back a quarter of each int4 message for a whole period.
STARTS: dict[str, Options] = {
    "data parallelism": {"algorithm": "all_reduce", **INNER},
    "sites": {
        "algorithm": "streaming_diloco",
        "period": 30,
        "delay": 3,
        "merge": "progress",
        "compress": "unbiased_int4",
        **INNER,
        "outer_rate": 0.9,
        "outer_momentum": 0.6,
    },
}
CHOSEN = Path(__file__).with_suffix(".json")
GRID = {
    "momentum": (0.3, 0.5, 0.7, 0.8, 0.9, 0.95, 0.98),
    "learning_rate": (0.004, 0.0056, 0.008, 0.011, 0.016, 0.022, 0.032, 0.045),
    "outer_momentum": (0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9),
    "outer_rate": (0.5, 0.7, 0.9, 1.1, 1.3),
    "warmup": (0.01, 0.03, 0.1, 0.2, 0.3),
    "decay_to": (0.0, 0.03, 0.1, 0.2),
}


def corpus(library: str = LIBRARY) -> dict[str, tuple[str, ...]]:
    """The modules of a standard library: a twentieth to tune on, a twentieth to test, and the rest."""
    root = Path(library)
    left_out = ("site-packages", "test", "idle_test", "encodings", "pydoc_data", "_sys", "config-")
    files = sorted(
        str(file)
        for file in root.rglob("*.py")
        if not any(part.startswith(left_out) for part in file.relative_to(root).parts)
        and file.stat().st_size > 1000
    )
    train = tuple(file for number, file in enumerate(files) if number % 10)
    return {"train": train, "validation": tuple(files[::20]), "test": tuple(files[10::20])}


def train(
    *, held_out: str, library: str = LIBRARY, workers: int = SITES, **options: Any
) -> dict[str, Any]:
    """Trains the config on the corpus, and returns the result of `train_experiment`.

    Args:
      held_out: the part of the corpus to evaluate on.
      library: the folder of the standard library that is the corpus.
      workers: their number; a single one has only the files of the first site.
      **options: of the config. Without `evaluate_every`, only the last step is evaluated.
    """
    files = corpus(library)
    train_files = files["train"][::SITES] if workers == 1 else files["train"]
    experiment = make_experiment(
        file=train_files, held_out=files[held_out], workers=workers, **options
    )
    return train_experiment(experiment, options.get("evaluate_every", experiment.steps))


def make_experiment(**options: Any) -> jd.Experiment:
    """The experiment of the config, in which the workers compute what sites would."""
    config = config_module.load(CONFIG)
    if options.get("algorithm") == "all_reduce":
        return config.experiment(**options)

    # Sites read each other's messages, and do not compress the mean again.
    gathered = {
        "unbiased_int4": jd.compress.int4()._replace(route="gather"),
        "sign": jd.compress.error_feedback(jd.compress.sign()._replace(route="gather")),
    }
    with mock.patch.dict(COMPRESSORS, gathered):
        return config.experiment(**options)


def train_experiment(made: jd.Experiment, evaluate_every: int) -> dict[str, Any]:
    """Trains in one launch, and returns the held-out losses and the number of parameters."""
    task = made.task
    evaluation = task.evaluations["test"]
    trainer = jd.execute(made.algorithm, task.loss_fn, workers=made.workers, seed=made.seed)
    params = jax.jit(task.init)(jax.random.key(made.seed))
    state, evaluate, losses = trainer.init(params), jax.jit(evaluation.measure), []
    for step in range(made.steps):
        state, _ = trainer.step(state, task.stream.batch(step))
        if (step + 1) % evaluate_every == 0:
            model = trainer.readout(state)
            parts = jax.device_get([evaluate(model, x, None) for x in evaluation.batches()])
            sums = jax.tree.map(lambda *numbers: sum(numbers), *parts)
            losses.append(math.log(evaluation.compute(sums)["perplexity"]))
            print(f"step {step + 1:,} of {made.steps:,}", file=sys.stderr, flush=True)
    return {"losses": losses, "parameters": sum(x.size for x in jax.tree.leaves(params))}


def search(start: Options, loss_of: Callable[[Options], float]) -> Iterator[tuple[float, Options]]:
    """A coordinate search on `GRID`, which yields the best loss and setting after each trial.

    It moves one option at a time, for as long as the loss falls. It ends when no neighbor is better.
    """
    lowest, best, tried, before = loss_of(start), start, [start], None
    yield lowest, best
    while best != before:
        before = best
        for name, direction in itertools.product((x for x in GRID if x in start), (-1, 1)):
            values: Sequence[float] = GRID[name][::direction]
            for value in values[values.index(best[name]) + 1 :]:
                if (trial := best | {name: value}) in tried:
                    break
                tried.append(trial)
                if (loss := loss_of(trial)) < lowest:
                    lowest, best = loss, trial
                yield lowest, best
                if best != trial:
                    break


def measure(*, trials: int = TRIALS, folder: Path = FOLDER, chosen: Path = CHOSEN) -> str:
    """Tunes both sides with seed 0 on the validation set.

    Args:
      trials: the most settings that each side may try
      folder: keeps the finished runs
      chosen: the file for the best settings, which site_settings.py reads
    """
    trials = check_count("trials", trials)

    def loss_of(options: Options) -> float:
        result = load_or_run(folder, train, **SMALL, **options, seed=0, held_out="validation")
        return result["losses"][-1]

    searches, ends = {name: search(x, loss_of) for name, x in STARTS.items()}, {}
    for count, name in itertools.product(range(1, trials + 1), searches):
        if result := next(searches[name], None):
            ends[name] = count, *result
    best = {name: options for name, (_, _, options) in ends.items()}
    chosen.write_text(json.dumps(best, indent=2) + "\n", "utf-8")
    rows = ["| | settings tried | validation loss | best options |", "|---|--:|--:|---|"]
    rows += [
        f"| {name} | {n} | {loss:.3f} | `{format_flags(x)}` |"
        for name, (n, loss, x) in ends.items()
    ]
    return "\n".join([*rows, "", f"The corpus is that of Python {platform.python_version()}."])
