"""Trains several runs in one program, mapped over the runs; each run has its own folder.

The folders are those of `jaxdist train`, so each run can be compared, evaluated and resumed by itself. The
runs are split over the devices; all workers of a run share one device.
"""

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import jax
import numpy as np
from jax.sharding import Mesh

from jaxdist.processes import folder_lock, signals
from jaxdist.processes.context import RunContext
from jaxdist.run import batch_loading
from jaxdist.run.checks.labels import check_loaded_labels
from jaxdist.run.config.config_file import Config
from jaxdist.run.loop import call_sizes, outcome
from jaxdist.run.loop.missing_batches import prefetch_alone
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.run.loop.preparing import Compiled, prepare
from jaxdist.run.loop.stacked_runs import StackedTracker, StackedTrainer
from jaxdist.run.loop.tracker import Tracker, open_tracker
from jaxdist.run.loop.training_loop import TrainingLoop
from jaxdist.run.record.run_warnings import RunWarnings
from jaxdist.run.sweeps import run_axis
from jaxdist.run.sweeps.groups import Group
from jaxdist.type_aliases import Log, PyTree
from jaxdist.utils import result_warnings


def train_together(
    group: Group, configs: Sequence[Config], folders: Sequence[Path], *, log: Log = print
) -> bool:
    """Trains all runs of a group, or resumes each from its newest checkpoint.

    Args:
      group: a result of `groups.group_by_program`.
      configs: the config of each run in the group.
      folders: the folder of each run, created if missing.
      log: shows a message to the user.

    Returns:
      Whether all runs ended; False after Ctrl-C. A run whose loss or parameters are no longer finite has
      ended, too; the others continue.

    Raises:
      Refused: see `train`.
    """
    with contextlib.ExitStack() as stack:
        locks = [
            stack.enter_context(folder_lock.lock_folder(folder, log=log)) for folder in folders
        ]
        stop_requested = stack.enter_context(signals.stop_requested(log))
        contexts = [
            RunContext(folder, log, assert_lock_held=lock, stop_requested=stop_requested)
            for folder, lock in zip(folders, locks, strict=True)
        ]
        runs = [
            _prepare(config, context, compiled)
            for config, context, compiled in zip(configs, contexts, group.compiled, strict=True)
        ]
        # What is noticed during the training concerns all runs, because they share their program.
        warnings = [RunWarnings(folder) for folder in folders]
        for run_warnings in warnings:
            stack.enter_context(run_warnings.recording())
        stack.enter_context(result_warnings.report_to(partial(_add_to_all, warnings)))

        for run, context in zip(runs, contexts, strict=True):
            if run.is_complete and run.late_metrics:
                outcome.finish_run(
                    run, context, run.state, run.first_step, finished=True, draw=False
                )

        waiting = [row for row, run in enumerate(runs) if not run.is_complete]
        # After an interruption between two saves, some runs are a save ahead of the others.
        for step in sorted({runs[row].first_step for row in waiting}):
            rows = [row for row in waiting if runs[row].first_step == step]
            if stop_requested():
                break
            with contextlib.ExitStack() as opened:
                trackers = [
                    opened.enter_context(
                        open_tracker(runs[row], contexts[row], progress=row == rows[0])
                    )
                    for row in rows
                ]
                _train(group, rows, trackers)
        return not stop_requested()


def _prepare(config: Config, context: RunContext, compiled: Compiled) -> PreparedRun:
    """Prepares one run, and records its warnings."""
    warnings = RunWarnings(context.folder, config.warnings)
    with result_warnings.report_to(warnings.add):
        run = prepare(config, context, resume="auto", compiled=compiled)
    with warnings.recording():
        return run


def _add_to_all(warnings: Sequence[RunWarnings], message: str) -> None:
    for run_warnings in warnings:
        run_warnings.add(message)


def _train(group: Group, rows: Sequence[int], trackers: Sequence[Tracker]) -> None:
    """Trains the runs in some rows of a group, which are at the same step."""
    runs, mesh = [tracker.run for tracker in trackers], run_axis.mesh_of(len(trackers))
    constants = run_axis.put([x[np.array(rows)] for x in group.constants], mesh)
    state = run_axis.stacked([run.state for run in runs], mesh)
    trainer = StackedTrainer(
        *(partial(program, constants) for program in run_axis.programs(group.step))
    )
    structures = [jax.tree.structure(run.state) for run in runs]
    tracker = StackedTracker(trackers, partial(run_axis.state_of, structures))
    first = runs[0]
    with tracker.marking_errors(), _batches(runs, mesh) as batches:
        context = trackers[0].context
        TrainingLoop(
            first, context, trainer, tracker, lambda step: batches, state, first.first_step
        ).train()


@contextlib.contextmanager
def _batches(runs: Sequence[PreparedRun], mesh: Mesh) -> Iterator[Iterator[tuple[range, PyTree]]]:
    """Prefetches the batches of all runs: leaves `[runs, workers, ...]` or `[runs, steps, workers, ...]`."""
    first, streams = runs[0], [run.experiment.task.stream for run in runs]
    end, size = first.config.experiment.steps, first.cadence.steps_per_call

    def load(number: int) -> list[tuple[range, PyTree]]:
        steps = call_sizes.steps_of_call(number, begin=first.first_step, end=end, size=size)
        calls_of_runs = [batch_loading.batches_of(stream, steps) for stream in streams]
        for run, calls in zip(runs, calls_of_runs, strict=True):
            for call in calls:
                check_loaded_labels(run.experiment.task, *call)
            run.batch_digests.add(calls)
        parts = zip(*calls_of_runs, strict=True)
        return [
            (part[0][0], run_axis.put(run_axis.stack_trees([b for _, b in part]), mesh))
            for part in parts
        ]

    with prefetch_alone(load) as parts:
        yield itertools.chain.from_iterable(parts)
