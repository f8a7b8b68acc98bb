"""The cost of communication for workers on slices of chips.

The chips of a slice form a grid, in which the workers follow the cycle that `jd.make_mesh` gives them. Slices
are connected by the data-center network, of which every chip has its own share. A collective uses two links
of each chip along an axis with wraparound, and one along any other. With B the bandwidth of a link:

    all-reduce of n bytes     2 (c - 1)/c n / (links B) within a slice of c workers; then n / c bytes per chip
                              over s slices, by the faster of ring and tree in `jaxdist.simulation.network`
    a message to a neighbor   h n / B, where h messages share the busiest link;
                              n / B of the data-center network if the message leaves the slice
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from jaxdist.errors import Refused
from jaxdist.plan import target_names
from jaxdist.plan.chips import CHIPS, GPUS, Chip
from jaxdist.plan.target_names import Target
from jaxdist.simulation import network
from jaxdist.simulation.network import PRESETS, Network
from jaxdist.topology.grid_cycle import grid_cycle


class Layout(NamedTuple):
    """The layout of workers on slices.

    Attributes:
      chip: the kind of chip.
      grid: number of workers along each axis of a slice.
      slices: number of slices.
      chips: number of chips per worker.
      shared: whether a slice has one link to the others, `chip.across`, and not one for each chip.
      wraparound: for each axis whether a link joins its ends.
    """

    chip: Chip
    grid: tuple[int, ...]
    slices: int
    chips: int
    shared: bool = False
    wraparound: tuple[bool, ...] = ()

    @property
    def links(self) -> int:
        """The number of links of a chip that a collective in its slice can keep busy."""
        axes = zip(self.grid, self.wraparound, strict=False)
        return max(1, sum(1 + wraps for length, wraps in axes if length > 1))

    @property
    def workers_in_slice(self) -> int:
        """Number of workers per slice."""
        return math.prod(self.grid)


def lay_out(target: str, workers: int, *, chips: int = 1) -> Layout:
    """Lays out workers on the smallest number of slices.

    Args:
      target: the chip and the shape of a whole slice: `v5e:16x16`, `v5p:16x20x28`, `h100:8` (one host);
        see `target_names`.
      workers: number of workers.
      chips: number of chips per worker.

    Returns:
      A `Layout`.

    Raises:
      Refused: the target is unknown, or the workers do not fill slices evenly.

    Example:
      >>> lay_out("v5e:16x16", 64).grid, lay_out("v5e:16x16", 1024).slices
      ((8, 8), 4)
    """
    planned = planned_target(target)
    size = planned.slice_chips
    # A worker may have several hosts of GPUs, which then count as its slice.
    spread = planned.kind in GPUS and chips % size == 0
    if chips < 1 or (size % chips and not spread):
        raise Refused(
            f"chips_per_worker={chips} does not divide the {size} chips of {planned.slice_name}; write "
            f"{math.gcd(chips, size) or 1}"
        )
    most = max(size // chips, 1)
    if workers < 1 or (workers > most and workers % most):
        raise Refused(
            f"workers={workers} do not fill slices of {target}, which hold {most} workers each; write "
            f"{max(1, -(-workers // most)) * most}"
        )
    count, axes, chip = min(workers, most), len(planned.shape), planned.chip()
    is_whole = count == most
    grid = planned.shape if is_whole and count == math.prod(planned.shape) else _grid(count, axes)
    # Fewer workers get a smaller slice.
    sides = planned.shape if is_whole else _grid(max(count * chips // chip.devices, 1), axes)
    wraps = _wraparound(sides if grid == sides else sorted(sides)) if chip.links else ()
    return Layout(chip, grid, max(1, workers // most), chips, wraparound=wraps)


def _wraparound(sides: Sequence[int]) -> tuple[bool, ...]:
    """Which axes of a TPU slice are rings: those of 16 chips, or all three in whole cubes of 4x4x4.

    The source is jax-ml.github.io/scaling-book, part 2.

    >>> _wraparound((8, 16)), _wraparound((2, 4, 4)), _wraparound((4, 4, 8))
    ((False, True), (False, False, False), (True, True, True))
    """
    if len(sides) == 3:
        return (all(side % 4 == 0 for side in sides),) * 3
    return tuple(side == 16 for side in sides)


def planned_target(name: str) -> Target:
    """Parses the name of a target whose chip has a specification.

    Raises:
      Refused: the chip is unknown; the message lists the known ones.
    """
    target = target_names.read(name)
    if target is None or target.kind not in CHIPS:
        compiled = f"; jaxdist inspect compiles for {target.kind}" if target else ""
        raise Refused(
            f"there is no target {name!r} to plan for{compiled}; write a chip ({', '.join(CHIPS)}) and the "
            "shape of a whole slice, for example v5e:16x16, v5litepod-8, a100:4 or 'h100:8*2' for two hosts"
        )
    return target


def on_machines(link: Network, workers: int, machines: int) -> Layout:
    """Lays out workers on machines, whose workers share one link and reach each other by PCIe.

    Args:
      link: connects each machine to the others.
      workers: number of workers.
      machines: number of machines.

    Raises:
      Refused: the workers cannot be shared evenly by the machines.

    >>> layout = on_machines(PRESETS["ethernet_10g"], 4, 2)
    >>> round(all_reduce_seconds(layout, 1e9), 2)  # a GB at 1.25 GB/s, and one at 31.5 GB/s
    0.83
    """
    if machines < 1 or workers % machines:
        raise Refused(
            f"machines={machines}: expected as many as can share {workers} workers evenly; write machines=2 "
            "with workers=4 for two machines with two GPUs each"
        )
    # Only the chip's links matter here. Like the GPUs of a host, the workers reach each other through a
    # switch.
    chip = CHIPS["h100"]._replace(inside=PRESETS["pcie4"], across=link)
    return Layout(chip, (workers // machines,), machines, 1, shared=True)


def _grid(count: int, axes: int) -> tuple[int, ...]:
    """Factors `count` into the sides of a grid with this number of axes, as close to a cube as possible."""
    if axes == 1:
        return (count,)
    side = max(d for d in range(1, count + 1) if count % d == 0 and d <= count ** (1 / axes) + 1e-9)
    return (side, *_grid(count // side, axes - 1))


def all_reduce_seconds(layout: Layout, size_bytes: float) -> float:
    """Seconds of an all-reduce of `size_bytes` per worker.

    >>> seconds = all_reduce_seconds(lay_out("v5e:16x16", 256), 1e9)
    >>> round(seconds, 4)  # 2 * 255 / 256 * 1 GB over four links of 50 GB/s, and the hops
    0.01
    """
    inside, count = layout.chip.inside, layout.workers_in_slice
    each = size_bytes / layout.chips
    bandwidth = layout.links * inside.bytes_per_second
    hops = 2 * sum(n - 1 for n in layout.grid)
    seconds = 2 * (count - 1) / count * each / bandwidth + hops * inside.latency_seconds
    sent = each if layout.shared else each / count
    return seconds + network.all_reduce(layout.chip.across, sent, layout.slices)


def all_gather_seconds(layout: Layout, size_bytes: float) -> float:
    """Seconds until every worker has received `size_bytes` from each other worker.

    Between slices every chip receives its part of the messages once, and shares them inside its slice.

    >>> seconds = all_gather_seconds(lay_out("v5e:16x16", 256), 1e6)
    >>> round(seconds, 5)  # 255 MB over four links of 50 GB/s, and the hops
    0.00131
    """
    inside, count = layout.chip.inside, layout.workers_in_slice
    each = size_bytes / layout.chips
    bandwidth = layout.links * inside.bytes_per_second
    hops = sum(n - 1 for n in layout.grid)
    seconds = (count * layout.slices - 1) * each / bandwidth + hops * inside.latency_seconds
    sent = count * each if layout.shared else each
    return seconds + network.ring_all_gather(layout.chip.across, sent, layout.slices)


def neighbors_seconds(layout: Layout, listens: Sequence[Sequence[int]], size_bytes: float) -> float:
    """Seconds until every worker has received `size_bytes` from each of its neighbors."""
    pairs = np.array([(j, i) for i, others in enumerate(listens) for j in others])
    each = size_bytes / layout.chips
    home, place = np.divmod(pairs, layout.workers_in_slice)
    leaves = home[:, 0] != home[:, 1]
    seconds = 0.0
    if leaves.any():
        ends = home if layout.shared else pairs
        busiest = max(np.bincount(ends[leaves, side]).max() for side in (0, 1))
        seconds = network.message(layout.chip.across, busiest * each)
    if leaves.all():
        return seconds
    within = place[~leaves]
    if not layout.chip.links:
        busiest = max(np.bincount(pairs[~leaves, side]).max() for side in (0, 1))
        return max(seconds, network.message(layout.chip.inside, busiest * each))
    load, hops = _routed(layout, home[~leaves, 0], within)
    # Chips per worker along an axis: hops to a neighbor.
    side, inside = layout.chips ** (1 / len(layout.grid)), layout.chip.inside
    latency = int(side * hops) * inside.latency_seconds
    return max(seconds, latency + side * load * each / inside.bytes_per_second)


def _routed(layout: Layout, slices: np.ndarray, pairs: np.ndarray) -> tuple[int, int]:
    """The messages on the busiest link and the hops of the longest route, with dimension-order routing.

    Args:
      layout: the layout of the workers.
      slices: the slice of each message.
      pairs: the positions of its sender and its receiver in that slice.
    """
    at, goal = np.array(grid_cycle(layout.grid))[pairs.T]
    load, hops = 0, np.zeros(len(pairs), int)
    for axis, (length, wraps) in enumerate(zip(layout.grid, layout.wraparound, strict=True)):
        step = goal[:, axis] - at[:, axis]
        step = (step + length // 2) % length - length // 2 if wraps else step
        used = np.zeros((2, layout.slices, *layout.grid), int)
        for hop in range(abs(step).max()):
            moves = abs(step) > hop
            np.add.at(used, ((step[moves] > 0).astype(int), slices[moves], *at[moves].T), 1)
            at[:, axis] = (at[:, axis] + moves * np.sign(step)) % length
        load, hops = max(load, int(used.max())), hops + abs(step)
    return load, int(hops.max())
