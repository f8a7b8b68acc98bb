"""Finds the resources that a job exceeds on its hosts, and suggests a fix for each."""

import math
from collections.abc import Iterator

from jaxdist.plan.costs import Layout, planned_target
from jaxdist.plan.job import Job
from jaxdist.utils.text_tables import format_bytes

SHORT_SAVE_SECONDS = 1.0  # a shorter save delays a run little, however often it saves


def idle_hosts(target: str, layout: Layout) -> Iterator[str]:
    """Yields a message if the target has idle hosts, which `jaxdist train` rejects, or too few chips.

    >>> from jaxdist.plan.costs import lay_out
    >>> list(idle_hosts("v5e:4x4", lay_out("v5e:4x4", 16)))
    []
    >>> next(idle_hosts("v5e:4x4", lay_out("v5e:4x4", 8)))
    'hosts: 2 of 4 have no worker; write --workers 16, or rent a slice of 8 chips'
    """
    planned = planned_target(target)
    used = layout.workers_in_slice * layout.slices * layout.chips
    needed = planned.slices_for(used)
    rented = (planned.slices or needed) * planned.slice_chips
    hosts, busy = (-(-chips // layout.chip.host.chips) for chips in (rented, used))
    fix = f"write --workers {max(rented // layout.chips, 1)}, or"
    if busy < hosts:
        yield f"hosts: {hosts - busy} of {hosts} have no worker; {fix} rent a slice of {used} chips"
    elif used > rented:
        larger = f"{planned.slice_name}*{needed}"
        yield f"chips: {used} are needed, and there are {rented}; {fix} --target '{larger}'"


def misfits(
    job: Job,
    layout: Layout,
    *,
    store_bandwidth: float,
    reads_store: bool,
    save_every_seconds: float,
) -> Iterator[str]:
    """Yields a message for each resource that the job exceeds.

    Args:
      job: what the job needs.
      layout: the layout of its workers.
      store_bandwidth: the bandwidth of the storage for all hosts together, in bytes per second.
      reads_store: whether batches are read from the storage, and not from the memory of the hosts.
      save_every_seconds: the time between two checkpoints.
    """
    yield from device_memory(job, layout)
    yield from _host_memory(job, layout)
    if reads_store and (all_hosts := job.read_bytes * job.hosts) > store_bandwidth:
        yield (
            f"reading: {job.hosts} hosts read {format_bytes(all_hosts)}/s, and the storage delivers "
            f"{format_bytes(store_bandwidth)}/s; keep the examples in memory with jd.data.Stream, or write "
            "--store-bandwidth if yours is faster"
        )
    if job.save_seconds > max(save_every_seconds, SHORT_SAVE_SECONDS):
        yield (
            f"saving: a checkpoint of {format_bytes(job.checkpoint_bytes)} takes {job.save_seconds:.1f} s, "
            f"and steps wait, because the next one is due after {save_every_seconds:.1f} s; write a larger "
            "save_every, or --store-bandwidth if yours is faster"
        )


def device_memory(job: Job, layout: Layout) -> Iterator[str]:
    """Reports the first phase in which a device runs out of memory; later ones have the same fix."""
    available = layout.chip.memory_bytes
    moments = {
        "at the start": job.start_bytes,
        "in a step": job.step_bytes,
        "in an evaluation": job.evaluation_bytes,
        "in an exchange": job.exchange_bytes,
    }
    for moment, needed in moments.items():
        if needed > available:
            fix = (
                ", write a smaller batch or accumulate=2"
                if job.can_split_batch
                else ", or use shorter or smaller examples"
            )
            smaller = "" if moment in ("at the start", "in an exchange") else fix
            yield (
                f"device memory: {moment} each needs {format_bytes(needed)}, and has "
                f"{format_bytes(available)}; {_fsdp_fix(layout, needed / available)}{smaller}"
            )
            return


def _host_memory(job: Job, layout: Layout) -> Iterator[str]:
    """As `device_memory`, for the main memory of a host."""
    available = layout.chip.host.memory_bytes
    moments = {
        "at the start": job.host_start_bytes,
        "while a checkpoint is saved": job.host_save_bytes,
    }
    for moment, needed in moments.items():
        if needed > available:
            yield (
                f"host memory: {moment} each needs {format_bytes(needed)}, and has "
                f"{format_bytes(available)}; read the examples from files with a stream of your own, or "
                f"{_fsdp_fix(layout, needed / available)}"
            )
            return


def _fsdp_fix(layout: Layout, times: float) -> str:
    """The suggested fix for a worker that needs `times` the memory of its chips."""
    chips = layout.chips * 2 ** math.ceil(math.log2(times))
    return f'split each worker over {chips} chips: execution=jd.Execution(model_axes=(("fsdp", {chips}),))'
