"""Translates an experiment and its checkpoint into the rules and the position of the protocol."""

import contextlib
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.joint import checks, transport
from jaxdist.joint.protocol.rules import Position, Rules
from jaxdist.joint.settings import Joint
from jaxdist.run import saved_state
from jaxdist.run.experiment import Experiment
from jaxdist.run.joint import shared_evaluation
from jaxdist.run.loop.history import ranking
from jaxdist.run.loop.preparing import PreparedRun
from jaxdist.run.saved_state import BEST_STEP, STOPPED_EARLY

TIMED_SNAPSHOTS = 8  # With timed rounds, an outer state is stored once in so many rounds.
# The keys under which the `extra` of a checkpoint stores a position.
OUTER_DUE, OUTER_VERSION, OUTER_ROUND = "outer_due", "outer_version", "outer_round"


def worker_weights(experiment: Experiment) -> np.ndarray | None:
    """The weights of this site's workers: `client_weights`, or else those of the task; None if equal."""
    joint, outer = experiment.joint, experiment.algorithm.outer_step
    if joint and outer and outer.weights is not None:
        return np.reshape(outer.weights, (joint.sites, -1))[joint.site]
    return (
        np.array(experiment.task.worker_weights, float)
        if len(experiment.task.worker_weights)
        else None
    )


def rules_of(experiment: Experiment, joint: Joint, examples: int = 1) -> Rules:
    """The rules of a site, which takes so many examples in a step."""
    outer, weights = experiment.algorithm.outer_step, worker_weights(experiment)
    assert outer is not None, "the experiment has checked it"
    # A robust aggregator trusts only weights that all sites know.
    is_trusted = outer.reducer is None or outer.weights is not None
    return Rules(
        joint.site,
        joint.sites,
        outer.period,
        experiment.steps,
        deadline_seconds=joint.deadline_seconds,
        quorum=joint.quorum,
        round_seconds=joint.round_seconds,
        topology=joint.topology,
        min_sites=joint.min_sites or checks.default_minimum(joint, outer),
        weight=float(joint.weight or (weights.sum() if weights is not None and is_trusted else 0)),
        has_votes=outer.reducer is not None,
        keeps_outer=outer.compressible,
        examples=examples,
        # An outer state is stored about as often as a checkpoint.
        snapshots=TIMED_SNAPSHOTS
        if joint.round_seconds
        else -(-experiment.save_every // outer.period),
        evaluate_every=shared_evaluation.intervals(experiment, joint),
        pauses=transport.pauses(joint.root),
        folder=str(joint.root),
    )


def position_of(run: PreparedRun, rules: Rules, folder: Path) -> Position:
    """Where a run starts. Early releases stored no round, and had `period` steps in each."""
    extra = run.extra
    is_due, best = extra.get(OUTER_DUE) is True, extra.get(BEST_STEP, 0)
    taken = run.first_step // rules.period - is_due
    taken, start = extra.get(OUTER_ROUND) or (taken, taken * rules.period)
    if extra and BEST_STEP not in extra and rules.evaluate_every and run.experiment.keep.best:
        with contextlib.suppress(Refused):  # The site has chosen alone so far.
            best = saved_state.best_step(folder, ranking(run.experiment)[saved_state.BEST])
    return Position(taken, start, extra.get(OUTER_VERSION, ""), is_due, best=best)


def as_extra(position: Position, rules: Rules) -> dict[str, Any]:
    """A position as a checkpoint stores it."""
    return {
        OUTER_DUE: position.is_due,
        OUTER_VERSION: position.version,
        OUTER_ROUND: [position.taken, position.start],
        STOPPED_EARLY: position.is_stopped_early * rules.steps,
        BEST_STEP: position.best,
    }
