"""Derives the config of the protocol from a site's settings and its outer step."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from jaxdist.algorithms.base import OuterStep
from jaxdist.compress import Feedback
from jaxdist.errors import Refused
from jaxdist.sites import checks
from jaxdist.sites.folder import transport
from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.settings import Joint
from jaxdist.type_aliases import PyTree
from jaxdist.worker.shapes import size_bytes

TIMED_SNAPSHOTS = 8  # With timed rounds, an outer state is stored once in so many rounds.
# The facts of a training that say how its messages and snapshots are divided.
SLICES = "slices"
SNAPSHOT_PARTS = "parts of a snapshot"
# Slices have to save this much for each site, or their headers and requests cost more.
SLICE_BYTES = 2**15
WHOLE_SNAPSHOT_BYTES = 2**20  # One site stores the snapshot of a smaller model.


def make_config(
    joint: Joint,
    outer: OuterStep,
    *,
    steps: int,
    save_every: int,
    weights: np.ndarray | None = None,
) -> ProtocolConfig:
    """The config of a site that evaluates nothing with the others, before `complete_config`."""
    fragments = len(outer.fragments) or 1
    # An outer state is stored about as often as a checkpoint.
    snapshots = -(-save_every // outer.period) * fragments
    return ProtocolConfig(
        joint.site,
        joint.sites,
        outer.period // fragments,
        steps,
        deadline_seconds=joint.deadline_seconds,
        quorum=joint.quorum,
        round_seconds=joint.round_seconds,
        topology=joint.topology,
        weight=_choose_weight(joint, outer, weights),
        has_votes=outer.reducer is not None,
        keeps_outer=outer.compressible,
        snapshots=TIMED_SNAPSHOTS if joint.round_seconds else snapshots,
        pauses=transport.choose_pauses(joint.root),
        folder=str(joint.root),
        fragments=fragments,
        delay=outer.delay,
        has_feedback=isinstance(joint.compressor, Feedback),
        wait_for_restart=joint.wait_for_restart,
        initial_sites=joint.initial_sites,
        first_step=joint.continue_at or 0,
    )


def _choose_weight(joint: Joint, outer: OuterStep, worker_weights: np.ndarray | None) -> float:
    if joint.weight:
        return float(joint.weight)
    # A robust aggregator trusts only weights that all sites know.
    is_trusted = outer.reducer is None or outer.weights is not None
    if worker_weights is not None and is_trusted:
        return float(worker_weights.sum())
    return 0.0


def describe_route(
    joint: Joint, outer: OuterStep, shapes: PyTree, recorded: Mapping[str, Any]
) -> dict[str, Any]:
    """How the sites divide their arrays. What a site leaves open follows the `recorded` facts.

    Raises:
      Refused: the site asks for another route than the training has.
    """
    if "jobs" in recorded:
        slices = recorded.get(SLICES, 0)
        parts = recorded.get(SNAPSHOT_PARTS, 0)
        route = "exchange" if slices else "gather"
        if joint.route not in (None, route):
            raise Refused(
                f'the training in {joint.root} has the route "{route}", and this site "{joint.route}": leave '
                "out route, or choose another folder"
            )
    else:
        model_bytes = size_bytes(shapes)
        slices = joint.sites if _should_slice_messages(joint, outer, model_bytes) else 0
        parts = joint.sites if _should_split_snapshots(joint, outer, model_bytes) else 0

    facts = {
        "fragments": len(outer.fragments),
        "delay": outer.delay,
        "merge": outer.merge,
        SLICES: slices,
        SNAPSHOT_PARTS: parts,
    }
    # Earlier releases cannot read slices. They compare the topology, and so are rejected.
    if slices and joint.topology is None:
        facts["topology"] = "slices"
    return facts


def _has_plain_mean(joint: Joint, outer: OuterStep) -> bool:
    return outer.reducer is None and joint.topology is None


def _should_slice_messages(joint: Joint, outer: OuterStep, model_bytes: int) -> bool:
    if joint.route:
        return joint.route == "exchange"
    if joint.compressor is not None or not _has_plain_mean(joint, outer):
        return False
    # With slices a site moves three messages in a round, and otherwise one for each site.
    saved_bytes = (joint.sites - 3) * model_bytes / (len(outer.fragments) or 1)
    return saved_bytes >= joint.sites * SLICE_BYTES


def _should_split_snapshots(joint: Joint, outer: OuterStep, model_bytes: int) -> bool:
    if joint.sites == 1 or not _has_plain_mean(joint, outer):
        return False
    return model_bytes >= WHOLE_SNAPSHOT_BYTES or not joint.wait_for_restart


def complete_config(
    config: ProtocolConfig, joint: Joint, outer: OuterStep, recorded: Mapping[str, Any]
) -> ProtocolConfig:
    """Adds to the config what depends on the facts of the training."""
    min_sites = checks.choose_min_sites(joint, outer, recorded)
    may_spend_alone = joint.min_sites or 1 in (joint.sites, joint.quorum, joint.initial_sites)
    if config.has_budget and not may_spend_alone:
        min_sites = max(min_sites, 2)
    return config._replace(
        min_sites=min_sites,
        fewest_sites=checks.count_needed_sites(joint, outer),
        awaits_partner=config.has_budget and min_sites > 1,
        awaits_sites=min_sites > 1 and not (config.has_budget or joint.mixed_privacy),
        slices=recorded.get(SLICES, 0),
        snapshot_parts=recorded.get(SNAPSHOT_PARTS, 0),
    )
