"""Stacks the states of several runs along an axis, which is split over the devices."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.algorithms.base import State
from jaxdist.type_aliases import PyTree
from jaxdist.utils.keys import is_key

# The axis of runs in a state; all runs are at the same step.
AXES = State._make((None, 0, 0))


def mesh_of(runs: int) -> Mesh:
    """A mesh of the largest number of devices that divides the number of runs."""
    devices = jax.devices()
    count = max(n for n in range(1, len(devices) + 1) if runs % n == 0)
    return Mesh(np.array(devices[:count]), ("run",))


def put(tree: PyTree, mesh: Mesh) -> PyTree:
    """Splits leaves `[runs, ...]` over the devices."""
    return jax.device_put(tree, NamedSharding(mesh, PartitionSpec("run")))


def stacked(states: Sequence[State], mesh: Mesh) -> State:
    """One state with leaves `[runs, ...]`, except for the step."""
    leaves = stack_trees([state[1:] for state in states])
    # A copy, because the step of all runs donates its state.
    step = jax.device_put(np.array(states[0].step), NamedSharding(mesh, PartitionSpec()))
    return State(step, *put(leaves, mesh))


def stack_trees(trees: Sequence[PyTree]) -> PyTree:
    """Stacks a pytree of each run. The result has the classes of the first; see `node_classes`."""
    leaves = zip(*map(jax.tree.leaves, trees), strict=True)
    return jax.tree.structure(trees[0]).unflatten([stack(*rows) for rows in leaves])


def stack(*leaves: Any) -> Any:
    """Stacks on the host, where nothing is compiled, unless the leaves are random keys."""
    return (jnp if is_key(leaves[0]) else np).stack(leaves)


def state_of(structures: Sequence[Any], state: State, row: int) -> State:
    """The state of a run on the first device, with that run's tree structure."""
    leaves = jax.tree.leaves(_taken(state, np.int32(row)))
    return structures[row].unflatten(jax.device_put(leaves, jax.devices()[0]))


@jax.jit
def _taken(state: State, row: jax.Array) -> State:
    return State(jnp.copy(state.step), *jax.tree.map(lambda x: x[row], state[1:]))


def programs(step: Callable[..., Any]) -> tuple[Any, Any]:
    """The jitted step of all runs, and a scan over many steps; both donate the state."""

    def many(constants: PyTree, state: State, batches: PyTree) -> Any:
        return lax.scan(lambda state, batch: step(constants, state, batch), state, batches)

    def mapped(function: Callable[..., Any]) -> Any:
        return jax.jit(
            jax.vmap(function, in_axes=(0, AXES, 0), out_axes=(AXES, 0)), donate_argnums=1
        )

    return mapped(step), mapped(many)
