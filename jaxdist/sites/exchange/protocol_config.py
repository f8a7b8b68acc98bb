"""Derives the config of the protocol from a site's settings and its outer step."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from jaxdist.algorithms.base import OuterStep
from jaxdist.compress import Feedback
from jaxdist.errors import Refused
from jaxdist.sites import checks
from jaxdist.sites.folder import transport
from jaxdist.sites.protocol.rules import Rules
from jaxdist.sites.settings import Joint
from jaxdist.type_aliases import PyTree
from jaxdist.worker.shapes import size_bytes

TIMED_SNAPSHOTS = 8  # With timed rounds, an outer state is stored once in so many rounds.
# The facts of a training that say how its messages and snapshots are divided.
SLICES, SNAPSHOT_PARTS = "slices", "parts of a snapshot"
# Slices have to save this much for each site, or their headers and requests cost more.
SLICE_BYTES = 2**15
WHOLE_SNAPSHOT_BYTES = 2**20  # One site stores the snapshot of a smaller model.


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
