"""Trains LoRA in one process, where each of four workers gets the batches of one site."""

import functools
import math
import operator
import sys
from pathlib import Path
from typing import Any

import jax
import numpy as np

import jaxdist as jd
from benchmarks.cross_site.four_texts import KINDS, get_file
from benchmarks.cross_site.site_tuning import CONFIG, SITES, Options
from jaxdist.run.config import config_module
from jaxdist.type_aliases import Params

load_pretrained = functools.cache(jd.models.load_pretrained)


class Launch:
    """The config's experiment, with the training and held-out data of all sites.

    Args:
      folder: has the texts.
      split: the held-out data, `validation` or `test`.
      options: of configs/language_model.py.
    """

    def __init__(self, folder: Path, split: str, options: Options) -> None:
        self.tasks = [_make_task(folder, kind, split, options) for kind in KINDS]
        file = get_file(folder, KINDS[0], "train")
        config = config_module.load(CONFIG)
        self.experiment = config.experiment(file=(file,), workers=SITES, **options)
        self.initial_params = jax.device_put(self.tasks[0].init(jax.random.key(options["seed"])))
        self._measure = jax.jit(self.tasks[0].evaluations["test"].measure)

    def train(self, algorithm: jd.Algorithm) -> tuple[jd.Trainer, Any]:
        """Returns the trainer and its last state."""
        experiment = self.experiment
        trainer = jd.execute(
            algorithm, self.tasks[0].loss_fn, workers=SITES, seed=experiment.seed, frozen=("base",)
        )
        state = trainer.init(self.initial_params, share_frozen=True)
        for step in range(experiment.steps):
            parts = [
                task.stream.batch(step, workers=[site]) for site, task in enumerate(self.tasks)
            ]
            batch = jax.tree.map(lambda *arrays: np.concatenate(arrays), *parts)
            state, metrics = trainer.step(state, batch)
            if (step + 1) % 10 == 0:
                progress = f"step {step + 1} of {experiment.steps}: loss {metrics['loss']:.3f}"
                print(progress, file=sys.stderr, flush=True)
        return trainer, state

    def evaluate(self, adapter: Params) -> list[float]:
        """The held-out loss of an adapter on each kind of text, and last their mean."""
        params = {**self.initial_params, "lora": jax.device_get(adapter)}
        losses = []
        for task in self.tasks:
            evaluation = task.evaluations["test"]
            parts = [self._measure(params, batch, None) for batch in evaluation.batches()]
            total = math.fsum(part["loss"] for part in parts)
            losses.append(total / math.fsum(part["windows"] for part in parts))
        return [*losses, float(np.mean(losses))]


def evaluate_pretrained(folder: Path, *, split: str, **options: Any) -> dict[str, Any]:
    """The losses before any training."""
    launch = Launch(folder, split, options)
    return {"losses": launch.evaluate(launch.initial_params["lora"])}


def train_together(folder: Path, *, split: str, **options: Any) -> dict[str, Any]:
    """The losses after a training with the config's algorithm."""
    launch = Launch(folder, split, options)
    trainer, state = launch.train(launch.experiment.algorithm)
    return {"losses": launch.evaluate(trainer.readout(state, share_frozen=True)["lora"])}


def train_alone(folder: Path, *, split: str, **options: Any) -> dict[str, Any]:
    """The losses of workers that never communicate, as `sites`, and those of the mean of their adapters."""
    launch = Launch(folder, split, options)
    optimizer = launch.experiment.algorithm.inner
    trainer, state = launch.train(jd.local_sgd(optimizer, period=launch.experiment.steps + 1))
    stacked = trainer.gradient_at(state)["lora"]
    adapters = [jax.tree.map(operator.itemgetter(site), stacked) for site in range(SITES)]
    mean = jax.tree.map(lambda matrices: matrices.mean(0), stacked)
    return {
        "losses": launch.evaluate(mean),
        "sites": [launch.evaluate(adapter) for adapter in adapters],
    }


def _make_task(folder: Path, kind: str, split: str, options: Options) -> Any:
    pretrained = load_pretrained(options["model"])
    return jd.tasks.text(
        SITES,
        sites=SITES,
        model=pretrained.model,
        params=pretrained.params,
        tokenizer=pretrained.tokenizer,
        file=get_file(folder, kind, "train"),
        held_out=get_file(folder, kind, split),
        lora_rank=options["lora"],
        **{name: options[name] for name in ("context", "batch_size", "seed", "test_windows")},
    )
