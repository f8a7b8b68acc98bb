"""Permutations of workers by device permutes, if several workers share a device."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jaxdist.topology import permutations


class Plan(NamedTuple):
    """Each permute sends one row from every device; then every lane picks its row."""

    senders: np.ndarray  # [permutes, devices]: device d receives from senders[m, d], a permutation
    rows: np.ndarray  # [permutes, devices]: which of its lanes device d sends
    # [devices, lanes]: for each lane, the index of its row in [own block; received rows].
    pick: np.ndarray


def plan(source: np.ndarray, *, lanes: int) -> Plan:
    """Splits a permutation of workers into device permutes of one row each.

    The rows that change device are the edges of a bipartite multigraph between devices, of degree at
    most `lanes`; each color of its edge coloring is one permute, so there are at most `lanes`.

    Args:
      source: worker `i` receives from worker `source[i]`.
      lanes: workers per device; worker `w` is lane `w % lanes` of device `w // lanes`.

    Returns:
      A `Plan`; it has no permutes if every row stays on its device.

    >>> plan(np.array([2, 1, 0, 3]), lanes=2).senders.tolist()
    [[1, 0]]
    """
    workers = np.arange(len(source))
    devices = len(source) // lanes
    to, lane = np.divmod(workers, lanes)
    origin, row = np.divmod(np.asarray(source), lanes)
    crossing = np.flatnonzero(to != origin)
    colors = permutations.edge_color(origin[crossing], to[crossing], size=devices)
    permutes = int(colors.max()) + 1 if len(colors) else 0

    partial = np.full((permutes, devices), -1)
    partial[colors, to[crossing]] = origin[crossing]
    rows = np.zeros((permutes, devices), np.int32)
    rows[colors, origin[crossing]] = row[crossing]
    pick = np.zeros((devices, lanes), np.int32)
    pick[to, lane] = row
    pick[to[crossing], lane[crossing]] = lanes + colors
    senders = np.array([permutations.complete(permutation) for permutation in partial], np.int32)
    return Plan(senders.reshape(permutes, devices), rows, pick)


def permuted(
    block: jax.Array,
    source: np.ndarray,
    device: jax.Array,
    send: Callable[[jax.Array, list[int]], jax.Array],
) -> jax.Array:
    """This device's rows after the permutation of `plan`; `send(row, senders)` is one device permute."""
    steps, held = plan(source, lanes=len(block)), [block]
    for senders, row in zip(steps.senders, steps.rows, strict=True):
        mine = lax.dynamic_slice_in_dim(block, jnp.asarray(row)[device], 1)
        held.append(send(mine, senders.tolist()))
    return jnp.concatenate(held)[jnp.asarray(steps.pick)[device]]
