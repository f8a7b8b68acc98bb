"""Rejects the parts of an experiment that are not known to be private under `jd.DPSGD`."""

from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from jaxdist.data.process_local import ProcessLocal
from jaxdist.data.record_stream import RecordStream, as_records
from jaxdist.data.stream import Stream
from jaxdist.dp_sgd import sampling
from jaxdist.dp_sgd.settings import DPSGD
from jaxdist.errors import Refused
from jaxdist.tasks.base import Task

AT_SITES = "diloco", "streaming_diloco", "federated"
ALGORITHMS = "all_reduce", "sharded_all_reduce", "local_sgd", *AT_SITES


def check_privacy(experiment: Any) -> None:
    """Checks a `jd.Experiment` with `privacy`. The data of a site are checked when it has taken its share."""
    if not isinstance(experiment.privacy, DPSGD):
        raise Refused(
            f"privacy={experiment.privacy!r}: expected a jd.DPSGD; write "
            "privacy=jd.DPSGD(epsilon=3, delta=1e-5, clip_norm=1)"
        )
    for conflicts in (_of_task, _of_training, _of_site):
        if conflict := next(conflicts(experiment), ""):
            raise Refused(f"differential privacy cannot be combined with {conflict}")
    get_clip_norm(experiment)
    if experiment.joint is None or experiment.joint.workers is not None:
        _check_records(records_of(experiment.task.stream).order, experiment.privacy.delta)


def get_clip_norm(experiment: Any) -> float:
    """The clipping norm of a private experiment, or else that of its task."""
    norm = experiment.privacy.clip_norm or experiment.task.clip_norm
    if norm is None:
        raise Refused(
            "this task has no default clipping norm, and one that is too small makes the model ignore a "
            "rare class; choose it on public data, and write for example clip_norm=1"
        )
    return norm


def records_of(stream: Any) -> RecordStream:
    """The records that are sampled."""
    return as_records(_unwrap(stream))


def _unwrap(stream: Any) -> Any:
    return stream.stream if isinstance(stream, ProcessLocal) else stream


def _of_task(experiment: Any) -> Iterator[str]:
    task, joint = experiment.task, experiment.joint
    stream = _unwrap(task.stream)
    is_whole = joint is None or joint.workers is None
    if task.not_private:
        yield f"this task: {task.not_private}"
    if type(stream) not in (Stream, RecordStream):
        yield (
            f"a {type(stream).__name__}, from which single records cannot be sampled; write "
            "jd.data.Stream(examples, shards, batch_size=..., seed=0) with one record in each example"
        )
    sites = joint.sites if joint and is_whole else 1
    if stream is not task.stream and stream.workers * sites != experiment.workers:
        yield "processes that have data of their own; make each of them a site of jd.Joint"
    if (
        is_whole and as_records(stream).order.visit is not None
    ) or experiment.algorithm.bank is not None:
        yield "a pool of clients that take turns; give each worker one shard, and leave out clients and visit"
    if task.untrained.personal:
        yield "personal parameters; leave out personal"
    if task.after_update is not None:
        yield "after_update; leave it out, and for an average of the weights write jd.averaged"


def _of_training(experiment: Any) -> Iterator[str]:
    known = AT_SITES if experiment.joint else ALGORITHMS
    if experiment.algorithm.name not in known:
        names = ", ".join(f"jd.{name}" for name in known)
        yield f"{experiment.algorithm.name}{' at a site' * bool(experiment.joint)}; write one of {names}"
    if experiment.stop is not None or experiment.keep.best is not None:
        yield "stop or Keep(best=...), which choose a model by exact metrics; train a fixed number of steps"
    if experiment.resident:
        yield "resident=True, because the samples are drawn on the host; leave it out"
    if experiment.execution.batch_axes != 0:
        yield "batch_axes, because every leaf of an example belongs to its record; leave it out"


def _of_site(experiment: Any) -> Iterator[str]:
    if (joint := experiment.joint) is None:
        return
    if joint.share_metrics:
        yield "share_metrics=True, which sends exact sums over the site's examples; leave it out"
    if joint.round_seconds is not None:
        yield "round_seconds, because the steps in a round would tell the sizes of the samples; write quorum"
    if experiment.task.for_site is not None:
        yield "Task.for_site, which sends exact summaries of the data; give all sites a declared encoding"


def _check_records(stream: Stream, delta: float) -> None:
    rows = np.concatenate(sampling.list_shards(stream))
    if (counts := np.bincount(rows)).max() > 1:
        raise Refused(
            f"example {counts.argmax()} is in the shards {counts.max()} times, and differential privacy "
            "covers it once; write shards that do not overlap, such as jd.data.split.iid"
        )
    if delta * len(rows) >= 1:
        raise Refused(
            f"delta={delta:g} and {len(rows):,} records: expected less than one over their number, or the "
            f"guarantee would allow publishing a record; write delta=1e-{len(str(len(rows))) + 1}"
        )


def check_finite(stream: Stream) -> None:
    """Rejects a NaN before the training, because an error at the step that samples it would be observable."""
    rows = np.concatenate(sampling.list_shards(stream))
    for path, x in jax.tree.leaves_with_path(stream.examples):
        if x.dtype.kind == "f" and x.size:
            is_nan = np.isnan(x.max(axis=tuple(range(1, x.ndim))))[rows]
            if is_nan.any():
                raise Refused(
                    f"examples{jax.tree_util.keystr(path)}[{rows[is_nan.argmax()]}] holds NaN: expected "
                    "numbers; replace it by a constant, or leave the record out"
                )


def hide_private_lines(task: Task) -> Task:
    """The task without the lines of `Task.read` that tell of its records."""
    lines = [line for line in task.read if line not in task.private_lines]
    return task if len(lines) == len(task.read) else task._replace(read=lines)
