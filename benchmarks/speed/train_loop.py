"""The training loop of `jaxdist train` compared with `trainer.steps` alone, on the digits configs.

The batches of `trainer.steps` are already on the device. Compilation, evaluation and checkpoints are not
timed.
"""

import dataclasses
import os
import tempfile
from pathlib import Path
from typing import Any

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import jax
import numpy as np

import jaxdist as jd
from benchmarks.harness import alternating
from jaxdist.run.config.config_file import read
from jaxdist.run.experiment import trainer_of
from jaxdist.run.loop.call_sizes import choose_cadence
from jaxdist.storage.metric_records import read_metrics
from jaxdist.utils.timing import time_in_turns

CONFIGS = Path(__file__).resolve().parents[2] / "configs"
# The first steps of a run wait for compilation.
FIRST = 1000


def of_run(experiment: jd.Experiment) -> float:
    """Steps per second of a run, between its start and its first evaluation."""
    with tempfile.TemporaryDirectory() as folder:
        jd.train(experiment, folder, log=lambda line: None)
        seconds = {line["step"]: line["seconds"] for line in read_metrics(Path(folder))}
    # The line of a step with an evaluation is written after it.
    last = experiment.steps - 2 * FIRST
    return (last - FIRST) / (seconds[last] - seconds[FIRST])


def of_steps(experiment: jd.Experiment) -> Any:
    """A function that measures `trainer.steps` with the same number of steps per call."""
    trainer = jd.execute(experiment.algorithm, experiment.task.loss_fn, workers=experiment.workers)
    params, stream = experiment.task.init(jax.random.key(0)), experiment.task.stream
    size = choose_cadence(
        experiment, trainer_of(experiment), params, stream.batch(0)
    ).steps_per_call
    batches = trainer.put_batch(stream.batches(0, size), leading=1)
    states = [trainer.init(params)]

    def call() -> None:
        states[0], metrics = trainer.steps(states[0], batches)
        jax.block_until_ready(metrics)

    calls = (experiment.steps - 3 * FIRST) // size
    return lambda: (
        calls * size / time_in_turns({"": lambda: [call() for _ in range(calls)]}, 1)[""][0]
    )


def measure(
    *,
    configs: tuple[str, ...] = ("digits_gossip", "digits_all_reduce", "digits_diloco"),
    steps: int = 12_000,
    rounds: int = 5,
) -> str:
    """Steps per second of a run and of `trainer.steps`.

    Args:
      configs: names of files in configs/
      steps: steps of each run
      rounds: how often each is timed
    """
    rows = []
    for name in configs:
        made = read(str(CONFIGS / f"{name}.py")).experiment
        every = steps - FIRST
        experiment = dataclasses.replace(made, steps=steps, evaluate_every=every, save_every=every)
        alone = of_steps(experiment)
        rates = np.array([(of_run(experiment), alone()) for _ in range(rounds)])
        bare = float(np.median(rates[:, 1]))
        run = alternating.scaled(bare, rates[:, 0] / rates[:, 1])
        rows.append(f"| {name} | {alternating.figure(bare)} | {run} |")
    head = "| steps per second | `trainer.steps` | `jaxdist train` |"
    return "\n".join([head, "|---" * 3 + "|", *rows, "", f"Each run has {steps:,} steps."])
