"""Checks whether several sites can train an experiment together; see `jd.Joint`."""

import jax

from jaxdist.algorithms.base import Algorithm, OuterStep
from jaxdist.algorithms.decentralized.topology_checks import check_doubly_stochastic
from jaxdist.algorithms.optax_tools.pruning import Interval
from jaxdist.errors import Refused
from jaxdist.sites.settings import Joint
from jaxdist.topology import Topology
from jaxdist.type_aliases import PyTree
from jaxdist.utils.arguments import suggest_multiples
from jaxdist.utils.policies import ALL_BY_DEFAULT, Identity


def check_joint(
    joint: object, algorithm: Algorithm, *, steps: int, workers: int, clock: object
) -> None:
    """Rejects an experiment that several sites cannot train together.

    Raises:
      Refused: the algorithm has no outer step, or cannot use the topology; the workers cannot be divided
        evenly; the last step is not an outer step; or the experiment has a simulated clock.
    """
    if not isinstance(joint, Joint):
        raise Refused(
            f"joint={joint!r}: expected the place of this site among others; write "
            'joint=jd.Joint("gs://BUCKET/model", site=0, sites=2)'
        )
    outer = algorithm.outer_step
    if outer is None and algorithm.features.not_joint:
        raise Refused(f"joint and {algorithm!r}: {algorithm.features.not_joint}")
    if outer is None:
        raise Refused(
            f"joint and {algorithm!r}: expected an algorithm whose workers meet only at outer steps; write "
            "jd.diloco, jd.streaming_diloco, jd.local_sgd or jd.federated, without compressor, start, "
            "clients, clients_per_round or SCAFFOLD; sites gossip by jd.local_sgd and jd.Joint(..., "
            "topology=jd.topology.ring(sites)), and compress by jd.Joint(..., compressor=...)"
        )

    _check_deltas(joint, algorithm, outer)
    _check_aggregator(joint, outer)
    _check_exchange(joint, outer)
    _check_votes(joint, outer, joint.workers or workers)
    if joint.topology is not None:
        _check_topology(joint, joint.topology, algorithm)

    if joint.workers is None and workers % joint.sites:
        rounded = -(-workers // joint.sites) * joint.sites
        raise Refused(
            f"workers={workers} cannot be divided evenly among sites={joint.sites}; write workers={rounded}"
        )
    if steps % outer.period:
        raise Refused(
            f"steps={steps} is not a multiple of period={outer.period}: the sites would end with different "
            f"models; write {suggest_multiples('steps', steps, outer.period)}"
        )
    if joint.continue_at is not None:
        _check_first_step(joint, joint.continue_at, outer, steps)
    if clock is not None:
        raise Refused("joint and a simulated clock: sites take real time; leave out clock")


def _check_deltas(joint: Joint, algorithm: Algorithm, outer: OuterStep) -> None:
    """Rejects the options that need model deltas, if the algorithm sends parameters."""
    if outer.compressible or (joint.compressor is None and joint.is_lockstep):
        return
    option = "quorum or round_seconds"
    setting = option
    if joint.compressor is not None:
        option = "compressor"
        setting = f"compressor={joint.compressor!r}"
    raise Refused(
        f"joint with {setting} and {algorithm!r}, which sends parameters and not their changes: expected "
        f"no {option}; write jd.diloco(optimizer, optax.sgd(1.0), period=...)"
    )


def _check_aggregator(joint: Joint, outer: OuterStep) -> None:
    if outer.reducer is None:
        return
    outer.reducer.check(joint.sites, "sites")
    if joint.quorum is not None and joint.quorum < outer.reducer.least:
        raise Refused(
            f"jd.robust.{outer.reducer} needs at least {outer.reducer.least} sites in a round, and "
            f"quorum={joint.quorum}; write quorum={outer.reducer.least}"
        )


def _check_first_step(joint: Joint, first_step: int, outer: OuterStep, steps: int) -> None:
    """Rejects a continuation that has no step to take, or would begin before its own first round."""
    if first_step >= steps:
        raise Refused(
            f"continue_at={first_step} of steps={steps}, which include those of the earlier training: write "
            f"more steps, such as steps={(2 * first_step // outer.period + 1) * outer.period}"
        )
    spacing = outer.period // (len(outer.fragments) or 1)
    first_round = (1 + outer.delay // spacing) * spacing
    if first_step < first_round and joint.round_seconds is None:
        raise Refused(
            f"continue_at={first_step} comes before step {first_round}, at which the first round with "
            f"period={outer.period} ends: continue at a later step, or with a shorter period"
        )


def _check_exchange(joint: Joint, outer: OuterStep) -> None:
    """Rejects a timing or a route that does not fit the algorithm."""
    if outer.fragments and joint.round_seconds is not None:
        raise Refused(
            f"round_seconds={joint.round_seconds:g} and jd.streaming_diloco, whose fragments take turns by "
            "steps: leave out round_seconds; a quorum lets fast sites go ahead"
        )
    if joint.route == "exchange" and outer.reducer is not None:
        raise Refused(
            f'route="exchange" and jd.robust.{outer.reducer}, which must not trust the site that averages a '
            "slice: leave out route"
        )
    if joint.route == "exchange" and joint.topology is not None:
        raise Refused(
            'route="exchange" and a topology, in which each site has another mean: leave out route'
        )


def count_needed_sites(joint: Joint, outer: OuterStep) -> int:
    """The sites that the aggregator needs in a round. A median withstands a faulty site only among three."""
    if outer.reducer is None:
        return 1
    for_median = min(3, joint.sites) if "median" in str(outer.reducer) else 1
    return max(outer.reducer.least, for_median)


def choose_min_sites(joint: Joint, outer: OuterStep, recorded: Identity) -> int:
    """The sites that a round needs, in a training with the `recorded` facts."""
    if joint.min_sites is not None:
        return joint.min_sites
    needed = count_needed_sites(joint, outer)
    if not needs_all_by_default(recorded):
        return recorded.get("min_sites", needed)

    if joint.quorum is not None:
        asked = min(joint.quorum, joint.initial_sites or joint.sites)
    elif not joint.wait_for_restart:
        asked = 1
    else:
        asked = joint.initial_sites or joint.sites
    return max(asked, needed)


def needs_all_by_default(recorded: Identity) -> bool:
    """False for a training that was begun when one site was enough, and that keeps those terms."""
    return "jobs" not in recorded or ALL_BY_DEFAULT in recorded


def _check_votes(joint: Joint, outer: OuterStep, workers: int) -> None:
    """Rejects a minimum or a weight that the algorithm cannot honor."""
    needed = count_needed_sites(joint, outer)
    if joint.min_sites is not None and joint.min_sites < needed:
        raise Refused(
            f"jd.robust.{outer.reducer} needs at least {needed} sites in a round, and "
            f"min_sites={joint.min_sites}; write min_sites={needed}"
        )
    if joint.weight is not None and outer.weights is not None:
        raise Refused(f"weight={joint.weight} and client_weights: expected only one of them")
    if joint.weight is not None and outer.reducer is not None:
        raise Refused(
            f"weight={joint.weight} and jd.robust.{outer.reducer}, under which a site has one vote and "
            "cannot choose its own weight: leave out weight"
        )
    if outer.weights is not None and len(outer.weights) != workers:
        raise Refused(
            f"client_weights has {len(outer.weights)} entries: expected one for each of the {workers} "
            "workers of all sites; if a site knows only its own size, write jd.Joint(..., weight=size)"
        )


def check_common_model(joint: Joint, algorithm: Algorithm) -> None:
    """Rejects sites that are about to train. `check_joint` must not, because stored runs have to open."""
    outer = algorithm.outer_step
    assert outer is not None, "see check_joint"
    if algorithm.features.eval_params is not None and not outer.averages_memory and joint.sites > 1:
        raise Refused(
            "the sites end with different models, because jd.with_eval_params reads the state "
            'of the optimizer, which each site keeps to itself; write jd.local_sgd(..., memory="averaged")'
        )
    if outer.reducer is not None and "median" in str(outer.reducer) and joint.sites < 3:
        raise Refused(
            f"jd.robust.{outer.reducer} withstands no faulty site among {joint.sites}; use three"
        )


def check_masks(joint: Joint, algorithm: Algorithm, state: PyTree) -> None:
    """Rejects sites that would prune different weights, because they do not choose from the common model."""
    outer = algorithm.outer_step
    assert outer is not None, "see check_joint"
    nodes = jax.tree.leaves(state, lambda x: isinstance(x, Interval))
    intervals = [x.steps for x in nodes if isinstance(x, Interval)]
    if joint.sites == 1 or not intervals:
        return
    problem = "the sites would prune different weights, and end with different models"
    if outer.fragments or joint.topology is not None or not joint.is_lockstep:
        raise Refused(
            f"{problem}; leave out jd.pruning, or else fragments, topology, quorum and round_seconds"
        )
    other = [steps for steps in intervals if steps % outer.period]
    if other:
        every = max(round(other[0] / outer.period), 1) * outer.period
        raise Refused(
            f"{problem}, because every={other[0]} is no multiple of the period; write every={every}"
        )


def _check_topology(joint: Joint, topology: Topology, algorithm: Algorithm) -> None:
    """Rejects a graph that the sites cannot average over, or an algorithm that averages no parameters."""
    check_doubly_stochastic("jd.Joint", topology)
    if topology.size != joint.sites:
        raise Refused(
            f"topology={topology.name} has {topology.size} nodes and sites={joint.sites}: expected a node "
            f"for each site; write topology=jd.topology.ring({joint.sites})"
        )
    if algorithm.outer_step is not None and algorithm.outer_step.compressible:
        raise Refused(
            f"joint with topology={topology.name} and {algorithm!r}, whose sites have outer parameters in "
            "common: expected an algorithm that averages parameters; write jd.local_sgd(optimizer, "
            "period=...)"
        )
