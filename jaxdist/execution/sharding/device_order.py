"""Chooses and orders the devices of a mesh, so that its last axes stay within a host, and within a slice."""

import functools
import itertools
import math
import warnings
from collections import Counter
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import AxisType, Mesh

from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.topology.grid_cycle import grid_cycle
from jaxdist.worker import AXIS


def make_mesh(
    axis_shapes: Sequence[int], axis_names: Sequence[str], *, devices: Sequence[Any] | None = None
) -> Mesh:
    """A mesh whose first axis goes across slices and hosts, while the later ones stay within them.

    Use it in place of `jax.make_mesh`, which rejects the devices of several slices. If there are more devices
    than the mesh needs, it takes about equally many from each host. On a TPU slice the first axis follows a
    cycle through the chips, so that neighbors on a ring share a link, provided that no chip is idle. The
    workers of a process are then not consecutive; `Trainer.local_workers` lists them.

    Args:
      axis_shapes: the size of each axis.
      axis_names: the name of each axis; put `"worker"` first.
      devices: the devices to choose from. None means all, and then every process has to call this function.

    Returns:
      A mesh with automatic axes. Warns if the devices of one worker are in several slices, or on several
      hosts although they would fit on one.

    Raises:
      Refused: there are too few devices.

    Example:
      >>> dict(make_mesh((2, 4), ("worker", "fsdp")).shape)
      {'worker': 2, 'fsdp': 4}
    """
    return ordered_mesh(axis_shapes, axis_names, devices, by_process=False)


def make_default_mesh(axis_name: str) -> Mesh:
    """All devices along one axis, in the order of `jax.make_mesh`, so that the user's own arrays fit."""
    devices = jax.devices()
    if devices[0].platform != "tpu" or len({*map(_slice_index, devices)}) > 1:
        return make_mesh((len(devices),), (axis_name,))
    return jax.make_mesh((len(devices),), (axis_name,), axis_types=(AxisType.Auto,))


def ordered_mesh(
    shape: Sequence[int], names: Sequence[str], devices: Sequence[Any] | None, *, by_process: bool
) -> Mesh:
    """`make_mesh`; `by_process` keeps the order of the processes, for workers whose data cannot move."""
    if devices is None:
        hosts = _group_by_host(jax.devices(), _process_numbers())
    else:
        hosts = _group_by_host(devices, {})

    count = math.prod(shape)
    available = sum(len(host) for host in hosts)
    if count > available:
        raise Refused(
            f"a mesh of shape {tuple(shape)} needs {count} devices, and there are {available}; write "
            f"sizes whose product is at most {available}"
        )

    if not by_process:
        hosts = _order_along_links(hosts)
    row_size = count // shape[0]
    chosen = _take_evenly(hosts, count, together=row_size)
    rows = [chosen[first : first + row_size] for first in range(0, count, row_size)]
    if not by_process:
        rows = _order_along_links(rows)

    grid = np.array(rows)
    if names[0] == AXIS:
        _warn_of_straddling(grid)
    return Mesh(grid.reshape(shape), tuple(names), axis_types=(AxisType.Auto,) * len(names))


def _coordinates(device: Any) -> tuple[int, ...]:
    """The position of a TPU in its slice. GPUs reach each other through a switch, and have none."""
    return tuple(getattr(device, "coords", ())) if device.platform == "tpu" else ()


def _order_along_links(groups: list[list[Any]]) -> list[list[Any]]:
    """Orders groups of devices along a cycle through the chips of each slice, if these form a grid."""
    ordered: list[list[Any]] = []
    for _, members in itertools.groupby(groups, key=lambda group: _slice_index(group[0])):
        # The devices of one chip have the same position, and stay together.
        by_position: dict[tuple[int, ...], list[list[Any]]] = {}
        slice_groups = list(members)
        for group in slice_groups:
            by_position.setdefault(min(map(_coordinates, group)), []).append(group)

        axes = [sorted({*positions}) for positions in zip(*by_position, strict=True)]
        if math.prod(map(len, axes)) != len(by_position):
            ordered += slice_groups
            continue
        for point in grid_cycle(tuple(map(len, axes))):
            ordered += by_position[tuple(axis[i] for axis, i in zip(axes, point, strict=True))]
    return ordered


def _process_numbers() -> dict[int, int]:
    """The number of each process at the coordinator, by its `jax.process_index()`."""
    return _exchange_numbers() if coordinator.rank_and_size()[1] > 1 else {}


@functools.cache
def _exchange_numbers() -> dict[int, int]:
    indices = coordinator.all_gather_json("process_index", jax.process_index())
    return {index: number for number, index in enumerate(indices)}


def _slice_index(device: Any) -> int:
    return getattr(device, "slice_index", 0) or 0


def _group_by_host(devices: Sequence[Any], numbers: dict[int, int]) -> list[list[Any]]:
    """The devices of each process, in the coordinator's order of processes, which assigns their data."""

    def host(device: Any) -> tuple[int, int]:
        index: int = device.process_index
        return numbers.get(index, index), _slice_index(device)

    hosts = [[*members] for _, members in itertools.groupby(sorted(devices, key=host), key=host)]
    slices = [*dict.fromkeys(_slice_index(x[0]) for x in hosts)]
    return sorted(hosts, key=lambda x: slices.index(_slice_index(x[0])))


def _take_evenly(hosts: list[list[Any]], count: int, *, together: int) -> list[Any]:
    """Takes `count` devices from the hosts in turn; each `together` are in one host or slice if they fit."""
    shares = _divide_evenly([len(host) for host in hosts], count, together=together)
    if shares:
        return [x for host, share in zip(hosts, shares, strict=True) for x in host[:share]]

    slices = [
        [*members] for _, members in itertools.groupby(hosts, key=lambda x: _slice_index(x[0]))
    ]
    slice_sizes = [sum(map(len, slice_hosts)) for slice_hosts in slices]
    shares = _divide_evenly(slice_sizes, count, together=together)
    if shares:
        parts = zip(slices, shares, strict=True)
        return [x for part, share in parts for x in _take_evenly(part, share, together=1)]
    return _take_evenly(hosts, count, together=1)


def _divide_evenly(sizes: list[int], count: int, *, together: int) -> list[int]:
    """Divides `count` into about equal multiples of `together`, each up to its size; empty if none fit."""
    turns = sorted((i, place) for place, size in enumerate(sizes) for i in range(size // together))
    if len(turns) * together < count:
        return []
    taken = Counter(place for _, place in turns[: count // together])
    return [taken[place] * together for place in range(len(sizes))]


def _warn_of_straddling(rows: np.ndarray) -> None:
    """Warns if a worker's devices are in several slices or hosts, although they would fit into one."""
    sizes = np.unique([_slice_index(x) for x in rows.flat], return_counts=True)[1]
    is_split = any(len({*map(_slice_index, row)}) > 1 for row in rows)
    # A slice of GPUs is one host, and FSDP over many hosts is usual.
    if is_split and (rows.shape[1] <= sizes.max() or rows.flat[0].platform == "tpu"):
        warnings.warn(
            f"the {rows.shape[1]} devices of a worker are in several slices, so its layers communicate over "
            f"the slow network between them; give a worker a number of devices that divides {sizes.max()}",
            stacklevel=4,
        )
        return

    host_size = max(Counter(x.process_index for x in rows.flat).values())
    if rows.shape[1] <= host_size and any(len({x.process_index for x in row}) > 1 for row in rows):
        warnings.warn(
            f"the {rows.shape[1]} devices of a worker are on several hosts, so its layers communicate over "
            f"the network; give a worker a number of devices that divides {host_size}",
            stacklevel=4,
        )
