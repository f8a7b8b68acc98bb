"""Scales an experiment with global batches to more workers, each with the batch that one of its own has."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.run.experiment import Experiment, get_batch_size
from jaxdist.run.mesh_layout import lay_out
from jaxdist.type_aliases import PyTree


class RepeatedBatches(NamedTuple):
    """Has the shapes of a stream for another number of workers, to plan with."""

    stream: Any
    workers: int

    @property
    def batch_size(self) -> int | None:
        """The examples of a worker in a step, if the stream tells them."""
        return get_batch_size(self.stream)

    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> PyTree:
        """The rows of the stream's first worker, for each of these workers."""
        count = self.workers if workers is None else len(workers)
        batch = self.stream.batch(step, workers=[0], examples=examples)
        return jax.tree.map(lambda x: np.broadcast_to(x, (count, *x.shape[1:])), batch)


def make_scalable(make_experiment: Callable[..., Experiment]) -> Callable[..., Experiment]:
    """Lets a function of an experiment take `workers`, if it has global batches.

    Without a mesh or a number of workers, one worker has the whole batch.
    """
    base = lay_out(make_experiment(), devices=1)

    def scale(*, workers: int | None = None) -> Experiment:
        if workers is None:
            return base
        if base.user_layout is None:
            return lay_out(make_experiment(workers=workers))
        task = base.task._replace(stream=RepeatedBatches(base.task.stream, workers))
        layout = base.user_layout._replace(mesh=None, is_plain=False)
        return dataclasses.replace(
            base, task=task, workers=workers, user_layout=layout, resident=False, privacy=None
        )

    return scale
