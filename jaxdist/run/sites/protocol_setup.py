"""Translates an experiment and its checkpoint into the config and the position of the protocol."""

import contextlib
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.errors import Refused
from jaxdist.run.experiment import Experiment
from jaxdist.run.loop.history import make_ranking_extra
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.run.sites import shared_evaluation
from jaxdist.run.state import saved_state
from jaxdist.run.state.best_checkpoint import find_best_step
from jaxdist.run.state.saved_state import BEST_STEP, STOPPED_EARLY
from jaxdist.sites.exchange.protocol_config import make_config
from jaxdist.sites.protocol.config import Position, ProtocolConfig
from jaxdist.sites.settings import Joint

# The keys under which the `extra` of a checkpoint stores a position.
OUTER_DUE = "outer_due"
OUTER_VERSION = "outer_version"
OUTER_ROUND = "outer_round"
OUTER_REJOINED = "outer_rejoined"


def find_worker_weights(experiment: Experiment) -> np.ndarray | None:
    """The weights of this site's workers: `client_weights`, or else those of the task; None if equal."""
    joint = experiment.joint
    outer = experiment.algorithm.outer_step
    if joint and outer and outer.weights is not None:
        return np.reshape(outer.weights, (joint.sites, -1))[joint.site]
    if len(experiment.task.worker_weights):
        return np.array(experiment.task.worker_weights, float)
    return None


def make_protocol_config(experiment: Experiment, joint: Joint, examples: int = 1) -> ProtocolConfig:
    """The config of a site, which takes so many examples in a step."""
    outer = experiment.algorithm.outer_step
    weights = find_worker_weights(experiment)
    assert outer is not None, "the experiment has checked it"
    protocol = make_config(
        joint, outer, steps=experiment.steps, save_every=experiment.save_every, weights=weights
    )
    return protocol._replace(
        examples=examples,
        evaluate_every=shared_evaluation.list_intervals(experiment, joint),
        has_budget=experiment.privacy is not None,
    )


def read_position(run: PreparedRun, protocol: ProtocolConfig, folder: Path) -> Position:
    """Where a run starts. Early releases stored no round, and had `period` steps in each."""
    extra = run.extra
    is_due = extra.get(OUTER_DUE) is True
    if extra.get(OUTER_ROUND):
        taken, start = extra[OUTER_ROUND]
    else:
        taken = protocol.rounds_until(run.first_step)
        if is_due:
            taken -= 1
        start = protocol.applied_at(taken)

    best = extra.get(BEST_STEP, 0)
    if extra and BEST_STEP not in extra and protocol.evaluate_every and run.experiment.keep.best:
        with contextlib.suppress(Refused):  # The site has chosen alone so far.
            best = find_best_step(folder, make_ranking_extra(run.experiment)[saved_state.BEST])
    return Position(
        taken,
        start,
        extra.get(OUTER_VERSION, ""),
        is_due,
        best=best,
        rejoined=extra.get(OUTER_REJOINED, 0),
        is_lost=start < protocol.first_step,
    )


def as_extra(position: Position, protocol: ProtocolConfig) -> dict[str, Any]:
    """A position as a checkpoint stores it."""
    return {
        OUTER_DUE: position.is_due,
        OUTER_VERSION: position.version,
        OUTER_ROUND: [position.taken, position.start],
        OUTER_REJOINED: position.rejoined,
        STOPPED_EARLY: protocol.steps if position.is_stopped_early else 0,
        BEST_STEP: position.best,
    }
