"""Translates an experiment and its checkpoint into the rules and the position of the protocol."""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.algorithms.base import OuterStep
from jaxdist.compress import Feedback
from jaxdist.errors import Refused
from jaxdist.joint import checks, transport
from jaxdist.joint.protocol.rules import Position, Rules
from jaxdist.joint.settings import Joint
from jaxdist.run.experiment import Experiment
from jaxdist.run.joint import shared_evaluation
from jaxdist.run.loop.history import ranking
from jaxdist.run.loop.prepared_run import PreparedRun
from jaxdist.run.state import saved_state
from jaxdist.run.state.best_checkpoint import best_step
from jaxdist.run.state.saved_state import BEST_STEP, STOPPED_EARLY
from jaxdist.type_aliases import PyTree
from jaxdist.worker.shapes import size_bytes

TIMED_SNAPSHOTS = 8  # With timed rounds, an outer state is stored once in so many rounds.
# The keys under which the `extra` of a checkpoint stores a position.
OUTER_DUE, OUTER_VERSION, OUTER_ROUND = "outer_due", "outer_version", "outer_round"
OUTER_REJOINED = "outer_rejoined"
# The facts of a training that say how its messages and snapshots are divided.
SLICES, SNAPSHOT_PARTS = "slices", "parts of a snapshot"
# Slices have to save this much for each site, or their headers and requests cost more.
SLICE_BYTES = 2**15
WHOLE_SNAPSHOT_BYTES = 2**20  # One site stores the snapshot of a smaller model.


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
    rules = rules_for(
        joint, outer, steps=experiment.steps, save_every=experiment.save_every, weights=weights
    )
    return rules._replace(
        examples=examples,
        evaluate_every=shared_evaluation.intervals(experiment, joint),
        has_budget=experiment.privacy is not None,
    )


def rules_for(
    joint: Joint,
    outer: OuterStep,
    *,
    steps: int,
    save_every: int,
    weights: np.ndarray | None = None,
) -> Rules:
    """The rules of a site that evaluates nothing with the others, before `with_route`."""
    fragments = len(outer.fragments) or 1
    # A robust aggregator trusts only weights that all sites know.
    is_trusted = outer.reducer is None or outer.weights is not None
    return Rules(
        joint.site,
        joint.sites,
        outer.period // fragments,
        steps,
        deadline_seconds=joint.deadline_seconds,
        quorum=joint.quorum,
        round_seconds=joint.round_seconds,
        topology=joint.topology,
        min_sites=joint.min_sites or checks.default_minimum(joint, outer),
        weight=float(joint.weight or (weights.sum() if weights is not None and is_trusted else 0)),
        has_votes=outer.reducer is not None,
        keeps_outer=outer.compressible,
        # An outer state is stored about as often as a checkpoint.
        snapshots=TIMED_SNAPSHOTS
        if joint.round_seconds
        else -(-save_every // outer.period) * fragments,
        pauses=transport.pauses(joint.root),
        folder=str(joint.root),
        fragments=fragments,
        delay=outer.delay,
        has_feedback=isinstance(joint.compressor, Feedback),
        wait_for_restart=joint.wait_for_restart,
        initial_sites=joint.initial_sites,
        first_step=joint.continue_at or 0,
    )


def route_facts(
    joint: Joint, outer: OuterStep, shapes: PyTree, known: Mapping[str, Any]
) -> dict[str, Any]:
    """How the sites divide their arrays. What a site leaves open follows the `known` facts of the training.

    Raises:
      Refused: the site asks for another route than the training has.
    """
    sites, size, is_plain = (
        joint.sites,
        size_bytes(shapes),
        outer.reducer is None and joint.topology is None,
    )
    saved = (sites - 3) * size / (len(outer.fragments) or 1)
    slices = sites * (is_plain and joint.compressor is None and saved >= sites * SLICE_BYTES)
    parts = sites * (
        is_plain and sites > 1 and (size >= WHOLE_SNAPSHOT_BYTES or not joint.wait_for_restart)
    )
    if "jobs" in known:
        slices, parts = known.get(SLICES, 0), known.get(SNAPSHOT_PARTS, 0)
        if joint.route not in (None, route := "exchange" if slices else "gather"):
            raise Refused(
                f'the training in {joint.root} has the route "{route}", and this site "{joint.route}": leave '
                "out route, or choose another folder"
            )
    elif joint.route:
        slices = sites * (joint.route == "exchange")
    facts = {
        "fragments": len(outer.fragments),
        "delay": outer.delay,
        "merge": outer.merge,
        SLICES: slices,
        SNAPSHOT_PARTS: parts,
    }
    # Earlier releases cannot read slices. They compare the topology, and so are rejected.
    return facts | ({"topology": "slices"} if slices and joint.topology is None else {})


def with_route(rules: Rules, known: Mapping[str, Any]) -> Rules:
    """Completes the rules from the facts of the training."""
    return rules._replace(slices=known.get(SLICES, 0), snapshot_parts=known.get(SNAPSHOT_PARTS, 0))


def position_of(run: PreparedRun, rules: Rules, folder: Path) -> Position:
    """Where a run starts. Early releases stored no round, and had `period` steps in each."""
    extra = run.extra
    is_due, best = extra.get(OUTER_DUE) is True, extra.get(BEST_STEP, 0)
    taken = rules.rounds_until(run.first_step) - is_due
    taken, start = extra.get(OUTER_ROUND) or (taken, rules.applied_at(taken))
    if extra and BEST_STEP not in extra and rules.evaluate_every and run.experiment.keep.best:
        with contextlib.suppress(Refused):  # The site has chosen alone so far.
            best = best_step(folder, ranking(run.experiment)[saved_state.BEST])
    return Position(
        taken,
        start,
        extra.get(OUTER_VERSION, ""),
        is_due,
        best=best,
        rejoined=extra.get(OUTER_REJOINED, 0),
        is_lost=start < rules.first_step,
    )


def as_extra(position: Position, rules: Rules) -> dict[str, Any]:
    """A position as a checkpoint stores it."""
    return {
        OUTER_DUE: position.is_due,
        OUTER_VERSION: position.version,
        OUTER_ROUND: [position.taken, position.start],
        OUTER_REJOINED: position.rejoined,
        STOPPED_EARLY: position.is_stopped_early * rules.steps,
        BEST_STEP: position.best,
    }
