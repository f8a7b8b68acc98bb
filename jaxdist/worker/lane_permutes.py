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
    to_device, to_lane = np.divmod(workers, lanes)
    from_device, from_lane = np.divmod(np.asarray(source), lanes)
    crossing = np.flatnonzero(to_device != from_device)
    colors = permutations.edge_color(from_device[crossing], to_device[crossing], size=devices)
    permutes = int(colors.max()) + 1 if len(colors) else 0

    partial_senders = np.full((permutes, devices), -1)
    partial_senders[colors, to_device[crossing]] = from_device[crossing]
    rows = np.zeros((permutes, devices), np.int32)
    rows[colors, from_device[crossing]] = from_lane[crossing]

    pick = np.zeros((devices, lanes), np.int32)
    pick[to_device, to_lane] = from_lane
    pick[to_device[crossing], to_lane[crossing]] = lanes + colors

    senders = np.array(
        [permutations.complete(permutation) for permutation in partial_senders], np.int32
    )
    return Plan(senders.reshape(permutes, devices), rows, pick)


def permute_rows(
    block: jax.Array,
    source: np.ndarray,
    device: jax.Array,
    send: Callable[[jax.Array, list[int]], jax.Array],
) -> jax.Array:
    """This device's rows after the permutation of `plan`; `send(row, senders)` is one device permute."""
    schedule = plan(source, lanes=len(block))
    available_rows = [block]
    for senders, sent_lanes in zip(schedule.senders, schedule.rows, strict=True):
        outgoing = lax.dynamic_slice_in_dim(block, jnp.asarray(sent_lanes)[device], 1)
        available_rows.append(send(outgoing, senders.tolist()))
    return jnp.concatenate(available_rows)[jnp.asarray(schedule.pick)[device]]
