"""jaxdist doctor --train: trains, saves, resumes and measures the links on the available devices."""

import contextlib
import secrets
import statistics
import time
import warnings
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from jaxdist import worker
from jaxdist.cli import doctor_layouts, doctor_llama
from jaxdist.cli.doctor_report import FAILED, NOT_TRIED, Check
from jaxdist.execution.sharding.device_order import make_mesh
from jaxdist.execution.worker_map import over_workers
from jaxdist.processes import coordinator
from jaxdist.run.entry.train import train
from jaxdist.run.experiment import Experiment
from jaxdist.storage import paths
from jaxdist.tasks.base import Task
from jaxdist.testing import references
from jaxdist.utils.result_warnings import ResultWarning

LEAST_WORKERS, REPEATS = 4, 5
# The bytes that each device sends: enough that the latency does not count.
CPU_BYTES, ACCELERATOR_BYTES = 8 << 20, 256 << 20


def list_checks(parent: Path) -> Iterator[Check]:
    """Yields the checks; all processes must run them in this order.

    Args:
      parent: a folder or URL, in which a small run is made and removed.
    """
    workers = -(-LEAST_WORKERS // jax.device_count()) * jax.device_count()
    yield "workers", lambda: str(workers)
    cases = references.cases(workers)
    for name, case in cases.items():
        yield name, lambda case=case: _compared(case.error(workers))
    yield "save and resume", partial(_resumed, cases["diloco"], workers, parent)
    yield from _list_layouts()
    yield from _language_model()
    for name in ("all-reduce", "ring"):
        yield f"bandwidth, {name}", partial(_bandwidth, name)


def _list_layouts() -> Iterator[Check]:
    layouts = {
        "own mesh": doctor_layouts.train_on_own_mesh,
        "own mesh, workers": partial(doctor_layouts.train_on_own_mesh, worker_axis="data"),
        "spread examples": doctor_layouts.train_with_spread_examples,
        "accumulate, embedding": doctor_layouts.train_with_microbatches,
    }
    for name, measure_error in layouts.items():
        if name == "spread examples" and jax.device_count() == 1:
            yield name, lambda: f"{NOT_TRIED}: there is one device"
        else:
            yield name, lambda measure_error=measure_error: _compared(measure_error())


def _language_model() -> Iterator[Check]:
    count = jax.device_count()
    yield "attention", lambda: _like_xla(doctor_llama.attention())
    yield "Llama, 2 per device", lambda: _like_xla(doctor_llama.llama(workers=2 * count))
    in_float16 = partial(doctor_llama.llama, workers=count, dtype=jnp.float16)
    yield "Llama in float16", lambda: _like_xla(in_float16())
    yield (
        "Llama, global batches",
        lambda: _like_xla(doctor_llama.llama(workers=count, is_global=True)),
    )
    if count == 1:
        yield "Llama with FSDP", lambda: f"{NOT_TRIED}: there is one device"
        return
    fsdp = next(size for size in range(2, count + 1) if count % size == 0)
    spread = partial(doctor_llama.llama, workers=count // fsdp, fsdp=fsdp)
    yield "Llama with FSDP", lambda: _like_xla(spread())


def _like_xla(comparison: doctor_llama.Comparison) -> str:
    verdict = "ok" if comparison.error <= doctor_llama.TOLERANCE else FAILED
    return f"{verdict}: differs from XLA in float32 by {comparison.error:.0e}; {comparison.kernel}"


def _compared(error: float) -> str:
    verdict = "ok" if error <= references.TOLERANCE else FAILED
    return f"{verdict}: differs from NumPy by {error:.0e}"


def _resumed(case: references.Case, workers: int, parent: Path) -> str:
    """Stops a run between two outer steps, resumes it, and checks the model in its folder."""
    task = Task(
        init=lambda key: np.zeros(references.SIZE, np.float32),
        loss_fn=references.loss,
        stream=references.Quadratics(workers),
    )
    with _scratch_folder(parent) as folder:
        if not all(coordinator.all_gather_json("doctor sees", paths.exists(folder / "made"))):
            return f"{NOT_TRIED}: the hosts do not share {parent}; write --checkpoints gs://BUCKET/FOLDER"
        for steps in (references.PERIOD + 1, references.STEPS):
            resume = "must" if steps == references.STEPS else "never"
            run = Experiment(
                algorithm=case.algorithm, task=task, steps=steps, workers=workers, writers=()
            )
            with (
                warnings.catch_warnings()
            ):  # The first part ends between two outer steps on purpose.
                warnings.filterwarnings("ignore", ".* steps never reach the model", ResultWarning)
                outcome = train(run, folder / "run", resume=resume, verbose=False)
            model = np.asarray(outcome.model)
        return _compared(float(np.abs(model - case.expected(workers)).max()))


@contextlib.contextmanager
def _scratch_folder(parent: Path) -> Iterator[Path]:
    """Yields a new folder that holds the marker file `made`. Process 0 creates and removes it."""
    folder = parent / coordinator.broadcast_json("doctor", f"jaxdist-doctor-{secrets.token_hex(4)}")
    try:
        try:
            if coordinator.is_first():
                with paths.explain_os_errors(parent, folder.name):
                    paths.make(folder)
                    paths.write(folder / "made", "")
        finally:
            coordinator.all_gather_json("doctor has made", None)
        yield folder
    finally:
        coordinator.all_gather_json("doctor has read", None)
        if coordinator.is_first():
            with contextlib.suppress(OSError):
                paths.remove(folder)


def _bandwidth(collective: str) -> str:
    """Measures the bytes per second that a device sends. An all-reduce sends 2(n-1)/n times its array."""
    if (count := jax.device_count()) == 1:
        return "not measured, because there is one device"
    size = CPU_BYTES if jax.default_backend() == "cpu" else ACCELERATOR_BYTES
    mesh, spec = make_mesh((count,), (worker.AXIS,)), PartitionSpec(worker.AXIS)
    send, sent = {
        "all-reduce": (worker.mean, 2 * (count - 1) / count * size),
        "ring": (partial(worker.shift, by=1), size),
    }[collective]
    mapped = over_workers(send, (0,), 0, workers=count, mesh=mesh)
    program = jax.jit(mapped, donate_argnums=0)
    ones = partial(jnp.ones, (count, size // 4096, 1024), jnp.float32)
    x, seconds = jax.jit(ones, out_shardings=NamedSharding(mesh, spec))(), []
    for _ in range(REPEATS + 1):
        began = time.perf_counter()
        x = jax.block_until_ready(program(x))
        seconds.append(time.perf_counter() - began)
    return f"{sent / statistics.median(seconds[1:]) / 1e9:.3g} GB/s from each device, for {size >> 20} MiB"
