"""Runs the evaluations of an experiment, for the readout and for each worker's parameters."""

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.algorithms.features.partition import get_frozen_arrays
from jaxdist.errors import Refused
from jaxdist.execution import frozen, program
from jaxdist.execution.sharding import sharded_init
from jaxdist.execution.trainer import Trainer
from jaxdist.processes import coordinator
from jaxdist.processes.equal_values import digest
from jaxdist.processes.global_arrays import gather_rows, local_rows
from jaxdist.run.evaluation.consensus import distance
from jaxdist.run.evaluation.eval_batches import in_microbatches
from jaxdist.run.evaluation.eval_step import Measure, measure_on
from jaxdist.run.evaluation.merged_results import (
    can_be_split,
    concatenate_workers,
    measure_split,
    merge_batches,
    sum_workers,
)
from jaxdist.run.evaluation.metric_checks import checked_metrics, direction
from jaxdist.run.experiment import Experiment
from jaxdist.run.memory import is_large
from jaxdist.storage.metric_records import DISTANCE, worst_of
from jaxdist.tasks.base import Evaluation
from jaxdist.tasks.perplexity import WithBaseline
from jaxdist.type_aliases import Log, Params, PyTree


class Evaluator(NamedTuple):
    """The evaluations of a run; each is compiled once.

    Attributes:
      due: `due(step, last)` returns the names of the evaluations due after a step. It returns None if nothing
        is due, and an empty list if only the consensus distance is.
      measure: `measure(state, names)` returns numbers by `NAME/METRIC`, `NAME/worst_METRIC` and
        `consensus_distance`; some may be NaN or infinite. A dict as third argument gets the merged results
        of each evaluation.
      rehearse: `rehearse(state)` measures the first batch of each evaluation, to show that it fits in memory.
    """

    due: Callable[[int, bool], list[str] | None]
    measure: Callable[..., dict[str, float]]
    rehearse: Callable[[PyTree], None]


def evaluator(
    evaluations: Mapping[str, Evaluation],
    trainer: Trainer,
    *,
    seed: int,
    every: int,
    measures: Mapping[str, Measure] | None = None,
) -> Evaluator:
    """Prepares the evaluations of a task; they are compiled when first used.

    `consensus_distance` is the root mean square over workers of |x_i - readout|, where x_i are the trained
    parameters of worker i that are not personal.

    Args:
      every: the interval in steps of evaluations with `every=None`.
      measures: compiled measures by name, which a sweep shares between runs. None means `measures_of`.
    """
    measures = measures or measures_of(evaluations, trainer, seed=seed)
    points_of = frozen.wrap_to_share_frozen(trainer.programs.evaluated_at)
    evaluations = {name: in_microbatches(x, trainer) for name, x in evaluations.items()}
    baselines = {
        n: x.compute for n, x in evaluations.items() if isinstance(x.compute, WithBaseline)
    }
    evaluations |= {n: evaluations[n]._replace(compute=x.compute) for n, x in baselines.items()}
    before: dict[str, dict[str, float]] = {}
    # A large model has no room for a copy of the workers' parameters, so each program takes them from the
    # state.
    fused = {
        name: each._replace(workers=_from_state(each.workers, points_of))
        for name, each in measures.items()
    }
    passes = {
        large: {
            name: _evaluation_pass(name, x, trainer, on[name]) for name, x in evaluations.items()
        }
        for large, on in ((False, measures), (True, fused))
    }
    distances = {False: _distance_of_points, True: jax.jit(partial(distance, points_of))}

    def due(step: int, last: bool) -> list[str] | None:
        names = [
            name
            for name, evaluation in evaluations.items()
            if last or step % (evaluation.every or every) == 0
        ]
        return names if names or last or step % every == 0 else None

    def measure(
        state: PyTree, names: Sequence[str], merged: dict[str, PyTree] | None = None
    ) -> dict[str, float]:
        merged = {} if merged is None else merged
        # This comes first, so that the model before training is gone when the readout is made.
        for name in names:
            if name in baselines and name not in before:
                run = _evaluation_pass(
                    name, evaluations[name]._replace(better=None), trainer, measures[name]
                )
                numbers, _ = run(_on_devices(baselines[name].params, trainer, state), None)
                before[name] = {f"{metric}_before": x for metric, x in numbers.items()}
        large = is_large(trainer, state)
        readout, points = trainer.programs.readout(state), state if large else points_of(state)
        line: dict[str, float] = {}
        for name in names:
            numbers, merged[name] = passes[large][name](readout, points)
            line |= numbers | before.get(name, {})
        return {**line, DISTANCE: float(distances[large](points, readout))}

    def rehearse(state: PyTree) -> None:
        readout = trainer.programs.readout(state)
        for name, evaluation in evaluations.items():
            for batch in itertools.islice(evaluation.batches(), 1):
                given = fused[name].put(batch), np.int32(0)
                jax.block_until_ready(fused[name].readout(readout, *given))
                if evaluation.better:
                    jax.block_until_ready(fused[name].workers(state, *given))

    return Evaluator(due, measure, rehearse)


def _on_devices(make: Callable[[], Params], trainer: Trainer, state: PyTree) -> Params:
    """The model that a function makes, sharded like the readout; it shares equal frozen arrays."""
    with jax.set_mesh(trainer.mesh):
        params = sharded_init.trace_params(make, trainer.spec.untrained, trainer.spec.axes)
    _, given = sharded_init.existing_arrays(params, trainer.spec.untrained)
    shared = None if frozen.has_other_frozen(given, state) else get_frozen_arrays(state)
    return program.put_model(trainer.spec, trainer.mesh, params, shared)


def evaluator_of(
    experiment: Experiment, trainer: Trainer, evaluations: Mapping[str, Evaluation] | None = None
) -> Evaluator:
    """The evaluations of an experiment, or `evaluations` in their place, on the devices of its trainer."""
    return evaluator(
        evaluations or experiment.task.evaluations,
        trainer,
        seed=experiment.seed,
        every=experiment.evaluate_every,
    )


def _from_state(
    function: Callable[..., Any], points_of: Callable[[PyTree], Params]
) -> Callable[..., Any]:
    """Wraps a function of the workers' parameters so that it takes the state instead."""
    return jax.jit(lambda state, *more: function(points_of(state), *more))


def drop_non_finite(
    step: int, numbers: Mapping[str, float], log: Log, undefined: set[str]
) -> dict[str, float]:
    """Removes numbers that are not finite, which JSON cannot represent; reports each name once.

    They do not end the run: an AUC without positives, for example, is undefined. Parameters are checked
    elsewhere.

    Args:
      step: the step of the numbers.
      numbers: by name.
      log: shows a message to the user.
      undefined: the names that were reported before; new ones are added.

    >>> drop_non_finite(8, {"test/auc": float("nan"), "test/loss": 2.0}, print, set())
    step 8: test/auc is nan; it is not recorded while it is not finite
    {'test/loss': 2.0}
    """
    for name, value in numbers.items():
        if not math.isfinite(value) and name not in undefined:
            undefined.add(name)
            log(f"step {step}: {name} is {value}; it is not recorded while it is not finite")
    return {name: value for name, value in numbers.items() if math.isfinite(value)}


def measures_of(
    evaluations: Mapping[str, Evaluation], trainer: Trainer, *, seed: int
) -> dict[str, Measure]:
    """The measure of each evaluation on the devices of a trainer; each is compiled when first used."""
    return {
        name: measure_on(
            trainer.mesh,
            evaluation.measure,
            workers=trainer.workers,
            seed=seed,
            per_worker=evaluation.per_worker,
            axes=trainer.spec.axes,
        )
        for name, evaluation in evaluations.items()
    }


def _evaluation_pass(
    name: str, evaluation: Evaluation, trainer: Trainer, on: Measure
) -> Callable[[Params, Params], tuple[dict[str, float], PyTree]]:
    """Returns `run(readout, points)`, which computes the metrics and the merged results of an evaluation."""
    per_worker, workers = evaluation.per_worker, trainer.workers
    # With personal parameters the readout is not the model of any worker.
    is_personal = per_worker and bool(trainer.spec.untrained.personal)
    seen: list[str] = []
    if jax.process_count() > 1 and not per_worker:
        evaluation = evaluation._replace(batches=partial(_digesting, evaluation.batches, seen))
    if can_be_split(evaluation, trainer.mesh):
        return lambda readout, points: _split_pass(name, evaluation, on, readout, seen)

    def parts(
        readout: Params, points: Params, batches: list[int]
    ) -> Iterator[tuple[PyTree, PyTree]]:
        for number, batch in enumerate(evaluation.batches()):
            batches.append(number)
            placed, index = on.put(batch), np.int32(number)
            each = on.workers(points, placed, index) if evaluation.better or is_personal else ()
            yield each if is_personal else on.readout(readout, placed, index), each

    def run(readout: Params, points: Params) -> tuple[dict[str, float], PyTree]:
        # The axis of the examples in both results: in `each` it comes after the axis of workers.
        axes, batches = (int(per_worker), 1), []
        measured = _one_step_behind(parts(readout, points, batches))
        whole, each = merge_batches(measured, merge=evaluation.merge, axes=axes, name=name)
        _check_same_data(name, *_facts(len(batches), whole, seen, axis=int(per_worker)))
        gather = partial(gather_rows, count=workers, sharding=on.sharding)
        each = jax.tree.map(gather, each)
        if per_worker:
            whole = jax.tree.map(gather, whole)
            whole = jax.tree.map(
                concatenate_workers if evaluation.merge == "stack" else sum_workers, whole
            )
        numbers = _metrics(name, evaluation, whole)
        line = {f"{name}/{metric}": value for metric, value in numbers.items()}
        if not evaluation.better:
            return line, whole
        rows = [jax.tree.map(lambda x, w=w: x[w], each) for w in range(workers)]
        of_worker = [_metrics(name, evaluation, row) for row in rows]
        for metric in numbers:
            if better := direction(evaluation, metric):
                # np.min and np.max propagate NaN, which counts as the worst value.
                worst = np.min if better == "higher" else np.max
                line[worst_of(f"{name}/{metric}")] = float(
                    worst([values[metric] for values in of_worker])
                )
        return line, whole

    return run


def _digesting(batches: Callable[[], Iterable[PyTree]], seen: list[str]) -> Iterator[PyTree]:
    """Yields the batches of an evaluation, and adds their digests to `seen` in the first pass."""
    first = not seen
    for batch in batches():
        if first:
            seen.append(digest(batch))
        yield batch


def _split_pass(
    name: str, evaluation: Evaluation, on: Measure, readout: Params, seen: list[str]
) -> tuple[dict[str, float], PyTree]:
    """Computes the metrics of an evaluation by splitting its batches among the processes."""

    def check(batches: int, result: PyTree) -> None:
        _check_same_data(name, *_facts(batches, result, seen))

    parts = measure_split(evaluation, on, readout, check)
    (whole,) = merge_batches(((part,) for part in parts), merge="sum", axes=(0,), name=name)
    return {f"{name}/{metric}": x for metric, x in _metrics(name, evaluation, whole).items()}, whole


def check_first_data(evaluations: Mapping[str, Evaluation]) -> None:
    """Rejects evaluations whose first batches differ between processes, before any step is taken.

    The remaining batches are compared at the first evaluation, which reads them.
    """
    for name, evaluation in evaluations.items():
        if jax.process_count() > 1 and not evaluation.per_worker:
            _check_same_data(name, f"data {digest(next(iter(evaluation.batches())))}")


def _check_same_data(name: str, *facts: str) -> None:
    """Rejects an evaluation whose data differ between processes."""
    answers = coordinator.all_gather_json(f"evaluation {name}", facts)
    # A process without an answer is skipped: its watchdog ends it.
    for texts in zip(*(answer or answers[0] for answer in answers), strict=True):
        for process, text in enumerate(texts):
            if text != texts[0]:
                raise Refused(
                    f"the evaluation {name!r} has {texts[0]} in process 0 and {text} in process {process}: "
                    "expected the same data in every process; write batches() so that it depends neither on "
                    "jax.process_index() nor on numbers that are drawn without a seed"
                )


def _facts(batches: int, results: PyTree, seen: list[str], *, axis: int = 0) -> list[str]:
    """Describes what must match in all processes, since gathering the results would otherwise deadlock."""
    shapes = [np.shape(x)[axis:] for x in jax.tree.leaves(results)]
    return [f"{batches} batches", f"results of shapes {shapes}", f"data {digest(''.join(seen))}"]


def _metrics(name: str, evaluation: Evaluation, results: PyTree) -> dict[str, float]:
    return checked_metrics(name, evaluation, evaluation.compute(results))


def _one_step_behind(parts: Iterable[PyTree]) -> Iterator[PyTree]:
    """Transfers each batch's results to the host after the next batch has been dispatched."""
    waiting = []
    for part in parts:
        waiting.append(part)
        if len(waiting) > 1:
            yield jax.tree.map(local_rows, waiting.pop(0))
    yield from jax.tree.map(local_rows, waiting)


_distance_of_points = jax.jit(partial(distance, lambda points: points))


def evaluations_due(evaluator: Evaluator, passed: range, last: int) -> list[str] | None:
    """The evaluations that are due after any of these steps, in a run of `last` steps."""
    dues = [due for step in passed if (due := evaluator.due(step, step == last)) is not None]
    return [*dict.fromkeys(name for due in dues for name in due)] if dues else None
