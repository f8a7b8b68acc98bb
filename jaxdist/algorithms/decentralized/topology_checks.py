"""Checks that a topology meets the requirements of a decentralized algorithm."""

from typing import Any

import jax.numpy as jnp
import numpy as np

from jaxdist.algorithms.base import Variants
from jaxdist.communication import mixing
from jaxdist.errors import Refused
from jaxdist.topology import Topology


def check_topology(name: str, topology: Any) -> None:
    """Rejects a value that is not a topology."""
    if not isinstance(topology, Topology):
        raise Refused(
            f"{name} needs a topology and was given {topology!r}; "
            "write for example jd.topology.ring(8), its size being the number of workers"
        )


def check_doubly_stochastic(name: str, topology: Any) -> None:
    """Rejects a topology that does not preserve the workers' mean, and names an algorithm that can use it."""
    check_topology(name, topology)
    if topology.stochastic == "doubly":
        return
    if topology.stochastic == "column":
        fix = "jd.push_sum takes column-stochastic ones"
    else:
        fix = "transpose it for jd.push_sum, or give weights whose columns also sum to one"
    raise Refused(
        f"{name} keeps the mean only under a doubly stochastic matrix, and {topology.name} is "
        f"{topology.stochastic}-stochastic; {fix}"
    )


def check_columns(name: str, topology: Any, *, keep: bool = False) -> None:
    """Rejects a topology that loses push-sum weight, or leaves a worker without any.

    Args:
      name: the name of the algorithm, for the message.
      topology: the value to check.
      keep: whether every worker must keep some of its own weight at every step.
    """
    check_topology(name, topology)
    if topology.stochastic == "row":
        raise Refused(
            f"{name} needs a matrix whose columns sum to one, so that no weight is lost, but "
            f"{topology.name} is row-stochastic; write jd.topology.from_matrix(matrix.T), or use an "
            "undirected graph"
        )
    for step, graph in enumerate(topology.rounds):
        weights = graph.self_weights if keep else graph.row_sums
        if (weights <= 0).any():
            i = int(weights.argmin())
            raise Refused(
                f"{name} divides by the weight of each worker, and in round {step} of {topology.name} "
                f"worker {i} {'keeps' if keep else 'gets'} none; give it a weight of its own, with "
                f"0.5 * np.eye({topology.size}) + 0.5 * matrix"
            )


def check_symmetric(name: str, topology: Any) -> None:
    """Rejects a topology that varies or is not symmetric, and names an algorithm that can use it."""
    check_topology(name, topology)
    if topology.period > 1:
        problem = f"{topology.name} has {topology.period} rounds"
    elif not topology.symmetric:
        problem = f"the matrix of {topology.name} is not symmetric"
    else:
        return
    fix = "jd.gradient_tracking takes directed and varying graphs"
    if topology.stochastic == "row":
        fix = f"transpose it for jd.gradient_tracking, or write jd.topology.ring({topology.size})"
    raise Refused(f"{name} needs one symmetric matrix for the whole run, and {problem}; {fix}")


def least_eigenvalue(topology: Topology) -> float:
    """The smallest eigenvalue of a symmetric mixing matrix."""
    return float(np.linalg.eigvalsh(topology.matrix(0))[0])


def messages_per_step(topology: Topology, step: int) -> int:
    """How often one `mix` sends the whole pytree at this step: once per permutation, or in one all-gather."""
    if mixing.gathers(topology):
        return 1
    return len(topology.permutations(step).sources) - 1


def round_variants(topology: Topology, *, late: int = 0) -> Variants | None:
    """The variants of a step that mixes with round `step - late`; None if all steps are the same."""
    if mixing.gathers(topology):
        return None
    distinct, variants = mixing.distinct_rounds(topology)
    if len(distinct) == 1:
        return None
    return Variants(
        len(distinct), lambda step: jnp.asarray(variants)[(step - late) % len(variants)]
    )
