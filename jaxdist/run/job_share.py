"""The share of an experiment that one of several jobs trains; see `jd.Joint`."""

import dataclasses
import inspect
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax

from jaxdist import data
from jaxdist.run.experiment import Experiment
from jaxdist.tasks.base import Evaluation

PyTree = Any


class StreamOfJob(NamedTuple):
    """The batches of some workers of a stream.

    Attributes:
      workers: the number of these workers.
      batch: see `jd.tasks.Stream`; it takes the keywords that the whole stream takes.
      name: of the whole stream.
      reads_all: whether the whole stream always reads the rows of all workers.
      has_state: whether the whole stream has a state for checkpoints.
      get_state: of the whole stream.
      set_state: of the whole stream.
    """

    workers: int
    batch: Callable[..., PyTree]
    name: str
    reads_all: bool
    has_state: bool = False
    get_state: Any = None
    set_state: Any = None


def share_of_job(experiment: Experiment) -> Experiment:
    """The experiment as this job trains it: its workers, their data, and their local steps.

    An experiment without `joint` is returned as it is, and so is a share.
    """
    joint = experiment.joint
    if joint is None or joint.workers is not None:
        return experiment
    workers = experiment.workers // joint.jobs
    mine = range(joint.job * workers, (joint.job + 1) * workers)
    task, outer = experiment.task, experiment.algorithm.outer_step
    assert outer is not None, "the experiment has checked it"
    evaluations = {name: _of_workers(each, mine) for name, each in task.evaluations.items()}
    return dataclasses.replace(
        experiment,
        algorithm=experiment.algorithm._replace(
            init=lambda params: outer.start(experiment.algorithm.init(params)),
            update=outer.update,
            outer_step=outer,
        ),
        task=task._replace(stream=stream_of(task.stream, mine), evaluations=evaluations),
        workers=workers,
        joint=dataclasses.replace(joint, workers=experiment.workers),
    )


def stream_of(stream: Any, mine: range) -> Any:
    """The batches of some workers; only their rows are read if the stream can do so.

    >>> import numpy as np
    >>> stream = data.Stream(np.arange(4), [[0], [1], [2], [3]], batch_size=1, seed=0)
    >>> stream_of(stream, range(2, 4)).batch(0).tolist()
    [[2], [3]]
    """
    if isinstance(stream, data.ProcessLocal):  # has the rows of this job only
        return dataclasses.replace(stream, workers=len(mine))
    if type(stream) is data.Stream:
        shards = stream.visit or (lambda step: range(len(stream.shards)))
        return dataclasses.replace(stream, visit=lambda step: shards(step)[mine.start : mine.stop])
    keywords = inspect.signature(stream.batch).parameters

    def rows(step: int) -> PyTree:
        return jax.tree.map(lambda x: x[mine.start : mine.stop], stream.batch(step))

    def batch(step: int, *, workers: Sequence[int] | None = None) -> PyTree:
        chosen = mine if workers is None else [mine[worker] for worker in workers]
        return stream.batch(step, workers=chosen)

    def part(
        step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> PyTree:
        chosen = mine if workers is None else [mine[worker] for worker in workers]
        return stream.batch(step, workers=chosen, examples=examples)

    reads = rows if "workers" not in keywords else part if "examples" in keywords else batch
    name, reads_all = getattr(stream, "name", ""), getattr(stream, "reads_all", False)
    state = (
        (True, stream.get_state, stream.set_state) if getattr(stream, "has_state", False) else ()
    )
    return StreamOfJob(len(mine), reads, name, reads_all, *state)


def _of_workers(evaluation: Evaluation, mine: range) -> Evaluation:
    """The evaluation of some workers, which may have their own examples; perhaps only theirs can be read."""
    if not evaluation.per_worker:
        return evaluation

    def rows(x: Any) -> Any:
        return x if len(x) == len(mine) else x[mine.start : mine.stop]

    def batches() -> Any:
        for batch in evaluation.batches():
            yield jax.tree.map(rows, batch)

    return evaluation._replace(batches=batches)
