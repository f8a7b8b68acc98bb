"""Tells the user which option would put the devices to work that a mesh leaves idle."""

import math

import jax
from jax.sharding import Mesh

from jaxdist.execution.options import Execution
from jaxdist.execution.sharding.state_sharding import devices_per_worker
from jaxdist.worker import layout
from jaxdist.worker.shapes import ceil_div, round_up


def describe_idle_devices(
    mesh: Mesh, workers: int, execution: Execution, *, batch_size: int | None = None
) -> str:
    """One line with the options that would use all devices; empty if every device has examples.

    Args:
      mesh: the result of `execution.make_mesh`.
      workers: the number of workers.
      execution: the options of the run.
      batch_size: the examples of a worker in a step, if they are known.

    >>> mesh = Execution().make_mesh(2)
    >>> print(describe_idle_devices(mesh, 2, Execution(), batch_size=4))
    6 of 8 devices are idle; to use them, write spread_examples=True, which keeps the results, or ...
    """
    total = jax.device_count(mesh.devices.flat[0].platform)
    fsdp = mesh.shape.get("fsdp", 1)
    columns = mesh.shape.get(layout.EXAMPLES, 1)
    busy = mesh.size
    if batch_size is not None:
        busy = busy // columns * min(columns, ceil_div(batch_size, execution.accumulate * fsdp))
    if busy == total:
        return ""

    idle = f"{total - busy} of {total} devices are idle; to use them, write"
    per_worker = devices_per_worker(execution.model_axes)
    if total % per_worker:
        return f"{idle} model axes whose sizes divide {total}"
    capacity = total // per_worker
    more_workers = f"workers={round_up(workers, capacity)} for a larger global batch"
    if execution.reproducible:
        return f"{idle} {more_workers}"

    options = []
    if columns == 1 and execution.spread_examples is not True:
        options.append("spread_examples=True")
    multiple = capacity // math.gcd(workers, capacity) * fsdp * execution.accumulate
    if batch_size is not None and batch_size % multiple and (batch_size < multiple or not options):
        options.append(f"batch_size={round_up(batch_size, multiple)}")
    if options == ["spread_examples=True"]:
        return f"{idle} spread_examples=True, which keeps the results, or {more_workers}"
    if options:
        return f"{idle} {' with '.join(options)}, or {more_workers}"
    return f"{idle} {more_workers}"
