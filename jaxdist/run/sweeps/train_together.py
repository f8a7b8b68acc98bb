"""Trains several runs in one program, mapped over the runs; each run has its own folder.

The folders are those of `jaxdist train`, so each run can be compared, evaluated and resumed by itself. The
runs are split over the devices; all workers of a run share one device.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh

from jaxdist import data
from jaxdist.algorithms.base import State
from jaxdist.errors import NotFinite
from jaxdist.processes import signals
from jaxdist.run import batch_loading
from jaxdist.run.config_file import Config
from jaxdist.run.loop import calls, outcome
from jaxdist.run.loop.calls import DeviceWork
from jaxdist.run.loop.preparing import Start, prepare
from jaxdist.run.loop.tracked_run import TrackedRun, tracked
from jaxdist.run.loop.train import train_loop
from jaxdist.run.record import folder_lock, run_folder
from jaxdist.run.sweeps import run_axis
from jaxdist.run.sweeps.groups import Group
from jaxdist.supervise.watchdog import NOBODY

PyTree = Any
Say = Callable[[str], None]


def train_together(
    group: Group, configs: Sequence[Config], folders: Sequence[Path], *, say: Say = print
) -> bool:
    """Trains all runs of a group, or resumes each from its newest checkpoint.

    Args:
      group: of `groups.group_by_program`.
      configs: of the runs of the group.
      folders: of the runs, created if missing.
      say: called with each line for the user.

    Returns:
      Whether all runs ended; False after Ctrl-C. A run whose loss or parameters are no longer finite has
      ended, too; the others go on.

    Raises:
      Refused: see `train`.
    """
    with contextlib.ExitStack() as held:
        checks = [held.enter_context(folder_lock.locked(folder, say=say)) for folder in folders]
        stop_requested = held.enter_context(signals.stop_requested(say))
        starts = [
            prepare(
                config,
                folder,
                check=check,
                resume="auto",
                say=say,
                watch=NOBODY,
                compiled=compiled,
            )
            for config, folder, check, compiled in zip(
                configs, folders, checks, group.compiled, strict=True
            )
        ]
        waiting = [row for row, start in enumerate(starts) if not start.ended]
        # After an interruption between two saves, some runs are a save ahead of the others.
        for begin in sorted({starts[row].begin for row in waiting}):
            rows = [row for row in waiting if starts[row].begin == begin]
            if stop_requested():
                break
            with contextlib.ExitStack() as opened:
                runs = [
                    opened.enter_context(
                        tracked(starts[row], check=checks[row], say=say, progress=row == rows[0])
                    )
                    for row in rows
                ]
                _train(group, rows, [starts[row] for row in rows], runs, stop_requested, say)
        return not stop_requested()


def _train(
    group: Group,
    rows: Sequence[int],
    starts: Sequence[Start],
    runs: Sequence[TrackedRun],
    stop_requested: Callable[[], bool],
    say: Say,
) -> None:
    """Trains the runs in some rows of a group, which are at the same step."""
    mesh = run_axis.mesh_of(len(runs))
    constants = run_axis.put([x[np.array(rows)] for x in group.constants], mesh)
    state = run_axis.stacked([start.state for start in starts], mesh)
    step, steps = (partial(program, constants) for program in run_axis.programs(group.step))
    with _batches(starts, mesh) as batches:
        program = DeviceWork(step, steps, state, lambda begin: batches)
        train_loop(program, _as_one_run(runs, starts, say), starts[0], stop_requested)


def _as_one_run(runs: Sequence[TrackedRun], starts: Sequence[Start], say: Say) -> TrackedRun:
    """Several runs as one: each leaf of its state and its metrics has a leading axis of runs.

    A run that is over is finished after its last save, and one that is no longer finite just ends. The others
    go on.
    """
    active = dict(enumerate(runs))

    def each(act: Callable[[int, TrackedRun], None]) -> None:
        for row, run in [*active.items()]:
            try:
                act(row, run)
            except NotFinite as error:
                say(f"{starts[row].folder.name} ended: {error}")
                run_folder.mark_diverged(starts[row].folder, error)
                del active[row]

    def report(calls: dict[int, PyTree], step: int) -> None:
        metrics = jax.device_get(calls)
        each(lambda row, run: run.report(jax.tree.map(lambda x: x[row], metrics), step))
        calls.clear()

    def evaluate(state: State, step: int, names: Sequence[str]) -> None:
        each(lambda row, run: run.evaluate(run_axis.state_of(state, row), step, names))

    def save_due(step: int) -> bool:
        return any(run.save_due(step) for run in active.values())

    def save(state: State, step: int) -> None:
        every = not save_due(step)  # the user has stopped them

        def save_run(row: int, run: TrackedRun) -> None:
            if every or run.save_due(step):
                state_of_run = run_axis.state_of(state, row)
                run.save(state_of_run, step)
                if run.is_over():
                    # A plot takes as long as hundreds of small steps; `jaxdist compare` draws all runs.
                    outcome.finish_run(
                        starts[row], state_of_run, step, finished=True, say=say, draw=False
                    )
                    del active[row]

        each(save_run)

    return TrackedRun(
        reach=lambda step: each(lambda row, run: run.reach(step)),
        report=report,
        evaluate=evaluate,
        save_due=save_due,
        save=save,
        is_over=lambda: not active,
    )


@contextlib.contextmanager
def _batches(starts: Sequence[Start], mesh: Mesh) -> Iterator[Iterator[tuple[range, PyTree]]]:
    """Prefetches the batches of all runs: leaves `[runs, workers, ...]` or `[runs, steps, workers, ...]`."""
    first, streams = starts[0], [start.config.experiment.task.stream for start in starts]
    end, size = first.config.experiment.steps, first.cadence.steps_per_call

    def load(number: int) -> list[tuple[range, PyTree]]:
        steps = calls.steps_of_call(number, begin=first.begin, end=end, size=size)
        parts = zip(*(batch_loading.batches_of(stream, steps) for stream in streams), strict=True)
        return [
            (part[0][0], run_axis.put(jax.tree.map(run_axis.stack, *(b for _, b in part)), mesh))
            for part in parts
        ]

    with data.prefetch(load, 0) as parts:
        yield itertools.chain.from_iterable(parts)
