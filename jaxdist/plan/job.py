"""The resources that a job needs on its hosts: memory, read bandwidth, and the time of a save.

Everything follows from shapes and shardings. With k devices for each worker, a device holds the `State.local`
of one worker and the `State.shared` of all, both divided by the devices over which the model is split.
The workers of DiLoCo may shard `State.shared` among themselves too.

A checkpoint has every array once. Each process writes its own part of it: of an array that several devices
hold, each writes an equal part if one of its axes can be divided by their number, else the first writes it.
"""

import math
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import zip_longest
from typing import Any, Literal, NamedTuple

import jax

from jaxdist.algorithms.base import State, size_bytes
from jaxdist.plan.costs import Layout
from jaxdist.type_aliases import Params
from jaxdist.utils.text_tables import aligned, format_bytes
from jaxdist.worker.shapes import ceil_div

# The host memory of JAX, its compiler and the programs, as measured in tests/processes/test_large_models.py.
PROCESS_BYTES = 0.5e9
LEAST_STEP_SECONDS = 1e-4  # below this, costs that the model ignores dominate a step
# Prefetched batches on a device: two in the queue of `data.prefetch`, and one that waits to enter it.
WAITING_BATCHES = 3


class Share(NamedTuple):
    """The bytes of some arrays in a checkpoint, on a device, and written by one host.

    Attributes:
      total: the bytes in a checkpoint, which has each array once.
      device: the bytes on each device.
      written: the bytes of the host that writes the largest part of a checkpoint.
    """

    total: float
    device: float
    written: float


class SiteMemory(NamedTuple):
    """The bytes by which a worker of a site differs from any other, before they are split over its devices.

    Attributes:
      outer_bytes: the part of its state that is on the host between exchanges.
      residual_bytes: the residual of error feedback, which is no part of the state.
      exchange_bytes: what an exchange needs in addition to both.
    """

    outer_bytes: float = 0.0
    residual_bytes: float = 0.0
    exchange_bytes: float = 0.0


class Contents(NamedTuple):
    """What a config puts on devices and hosts.

    Attributes:
      state: the shapes of the state of all workers, with shardings over the devices of one worker.
      params: the shapes of the parameters of one model.
      batch_bytes: the size of one worker's batch.
      reads: whose examples a process reads: those of all workers, of its own workers, or of its own devices.
      examples_bytes: the size of the examples that every process holds in memory.
      resident: whether every device holds these examples too.
      gradient_bytes: the memory of one worker's gradient in addition to its arguments.
      export_bytes: the memory of the host that exports the model.
      frozen_bytes: the part of the parameters that is frozen, which a device holds only in the state.
      can_split_batch: whether a device computes more than one example at a time.
      shard_axes: the axis along which the workers shard each leaf of `state.shared`; empty if there is none.
      site: the further memory of a site.
    """

    state: State
    params: Params
    batch_bytes: float
    reads: Literal["all", "workers", "devices"]
    examples_bytes: float
    resident: bool
    gradient_bytes: float
    export_bytes: float
    frozen_bytes: float = 0.0
    can_split_batch: bool = True
    shard_axes: Sequence[int | None] = ()
    site: SiteMemory = SiteMemory()


class CompiledStep(NamedTuple):
    """The memory of a device in a step that was compiled for it, with its own layout of arrays.

    Attributes:
      state_bytes: the memory of the state alone.
      peak_bytes: the peak memory of the step.
    """

    state_bytes: float
    peak_bytes: float


class Job(NamedTuple):
    """What a job of this many workers needs.

    Attributes:
      workers: number of workers.
      hosts: number of hosts that they use.
      read_bytes: batches that a host reads, in bytes per second.
      start_bytes: memory of a device before the first step.
      step_bytes: memory of a device in a step.
      save_bytes: the same while a checkpoint is saved, which takes nothing more from a device.
      host_start_bytes: memory of a host before the first step.
      host_save_bytes: memory of a host while a checkpoint is saved.
      checkpoint_bytes: size of a checkpoint.
      save_seconds: time until a checkpoint is stored.
      evaluation_bytes: memory of a device in an evaluation whose batches are like those of a step.
      export_bytes: memory of the one host that exports the model.
      can_split_batch: whether a device computes more than one example at a time.
      exchange_bytes: memory of a device while a site exchanges its message; 0 for any other job.
    """

    workers: int
    hosts: int
    read_bytes: float
    start_bytes: float
    step_bytes: float
    save_bytes: float
    host_start_bytes: float
    host_save_bytes: float
    checkpoint_bytes: float
    save_seconds: float
    evaluation_bytes: float
    export_bytes: float
    can_split_batch: bool = True
    exchange_bytes: float = 0.0


def job(
    contents: Contents,
    layout: Layout,
    *,
    step_seconds: float,
    store_bandwidth: float,
    step: CompiledStep | None = None,
    replicas: int = 1,
) -> Job:
    """Predicts the resources that a job needs.

    Args:
      contents: the arrays of its config.
      layout: the layout of its workers.
      step_seconds: the time of a step.
      store_bandwidth: the bandwidth of the storage for all hosts together, in bytes per second.
      step: the compiled step; None: its memory is estimated from that of the gradient.
      replicas: the copies of the parameters among a worker's chips, which share its examples.
    """
    workers, chips = layout.workers_in_slice * layout.slices, layout.chips
    on_host = min(layout.chip.host.chips, workers * chips)
    hosts = -(-workers * chips // on_host)
    state = state_share(
        contents.state,
        workers=workers,
        chips=chips,
        on_host=on_host,
        shard_axes=contents.shard_axes,
    )
    params, batch = size_bytes(contents.params), contents.batch_bytes
    shards = chips // replicas
    outer, residual, exchange = (size / shards for size in contents.site)
    if step is None:
        stepped = state.device - outer
        step = CompiledStep(stepped, stepped + (contents.gradient_bytes + batch) / chips)
    # Parameters that are not split are created on the first device of a host, and then put on the mesh.
    # Otherwise each device creates only its own shards.
    whole = shards == 1
    copied = params - contents.frozen_bytes
    all_state = max(step.state_bytes + outer, contents.frozen_bytes / shards)
    with_model = all_state + copied / shards
    start = with_model + (copied if whole else 0.0)
    resident = contents.examples_bytes if contents.resident else 0.0
    beside_state = resident + WAITING_BATCHES * batch / chips + residual
    in_step = step.peak_bytes + beside_state
    of_host = on_host / chips
    read = (
        batch * {"all": workers, "workers": max(of_host, 1.0), "devices": of_host}[contents.reads]
    )
    held = PROCESS_BYTES + contents.examples_bytes
    return Job(
        workers=workers,
        hosts=hosts,
        read_bytes=read / max(step_seconds, LEAST_STEP_SECONDS),
        start_bytes=start + resident,
        step_bytes=in_step,
        save_bytes=in_step,
        host_start_bytes=held + (params if whole else 0.0),
        host_save_bytes=held + read + state.written + on_host * outer,
        checkpoint_bytes=state.total,
        save_seconds=state.total / store_bandwidth,
        # The readout takes the place of the gradient, and the activations are at most those of a step.
        evaluation_bytes=max(in_step, with_model - outer + beside_state),
        export_bytes=PROCESS_BYTES + contents.export_bytes,
        can_split_batch=contents.can_split_batch,
        exchange_bytes=all_state + beside_state + exchange if exchange else 0.0,
    )


def state_share(
    state: State, *, workers: int, chips: int, on_host: int, shard_axes: Sequence[int | None] = ()
) -> Share:
    """The bytes of a state in a checkpoint, on a device, and written by one host.

    Args:
      state: see `Contents`.
      workers: number of workers.
      chips: number of devices of a worker.
      on_host: number of devices of a host.
      shard_axes: see `Contents`.

    Example:
      >>> import jax.numpy as jnp
      >>> state = State(jnp.int32(0), shared=jnp.zeros(100), local=jnp.zeros((4, 1000)))
      >>> state_share(state, workers=4, chips=1, on_host=2)
      Share(total=16404.0, device=4404.0, written=8204.0)
    """
    share = partial(_share, workers=workers, chips=chips, on_host=on_host)
    shared = zip_longest(jax.tree.leaves(state.shared), shard_axes)
    shares = [share(x, axis, local=False) for x, axis in [(state.step, None), *shared] if x.size]
    shares += [share(x, None, local=True) for x in jax.tree.leaves(state.local) if x.size]
    return Share(*(float(sum(part)) for part in zip(*shares, strict=True)))


def _share(
    x: Any, shard_axis: int | None, *, workers: int, chips: int, on_host: int, local: bool
) -> Share:
    shard = [*x.sharding.shard_shape(x.shape)]
    if shard_axis is not None:
        shard[shard_axis] = ceil_div(shard[shard_axis], workers)
    if local:
        shard[0] = 1  # each device has the rows of one worker
    held = math.prod(shard) * x.dtype.itemsize
    different = x.size * x.dtype.itemsize // held
    copies = workers * chips // different
    if copies > 1 and any(length % copies == 0 for length in shard):
        return Share(different * held, held, on_host * held / copies)
    of_worker = different // workers if local else different
    first = min(on_host, of_worker) * (max(1, on_host // chips) if local else 1)
    return Share(different * held, held, first * held)


def table(jobs: Sequence[Job]) -> str:
    """Formats what jobs need; the memory is that of a device or of a host.

    >>> print(table([Job(8, 2, 3e6, 1e9, 2e9, 2e9, 4e9, 5e9, 6e9, 6.0, 3e9, 7e9)]))
    workers hosts input per host device: at start in a step evaluating host: at start  saving exporting...
          8     2      3.00 MB/s          1.00 GB   2.00 GB    3.00 GB        4.00 GB 5.00 GB   7.00 GB...
    """
    memory = "device: at start", "in a step", "evaluating", "host: at start", "saving", "exporting"
    head = "workers", "hosts", "input per host", *memory, "checkpoint", "time to save"
    lines: list[tuple[str, ...]] = [head]
    lines += [tuple(_cells(needed)) for needed in jobs]
    return aligned(lines, numbers=range(len(lines[0])))


def _cells(needed: Job) -> Iterable[str]:
    yield str(needed.workers)
    yield str(needed.hosts)
    yield f"{format_bytes(needed.read_bytes)}/s"
    yield from map(format_bytes, (needed.start_bytes, needed.step_bytes, needed.evaluation_bytes))
    yield from map(
        format_bytes, (needed.host_start_bytes, needed.host_save_bytes, needed.export_bytes)
    )
    yield format_bytes(needed.checkpoint_bytes)
    yield f"{needed.save_seconds:.1f} s"
