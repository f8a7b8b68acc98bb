"""jaxdist doctor --speed: times training on all devices against hand-written JAX, and the input pipeline."""

import contextlib
import functools
import resource
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental.compilation_cache import compilation_cache

from jaxdist import worker
from jaxdist.cli import doctor_input
from jaxdist.cli.doctor_report import Check
from jaxdist.execution import compiler_options
from jaxdist.execution.options import Execution
from jaxdist.execution.sharding.device_order import make_mesh
from jaxdist.models import GPT
from jaxdist.testing.speed import workloads
from jaxdist.testing.speed.baselines import PERIOD
from jaxdist.testing.speed.comparison import Program, Training
from jaxdist.testing.speed.workloads import Workload
from jaxdist.utils.gpu_generations import default_device_lacks_bfloat16

ROUNDS = 5
# A hand-written step could not split other attention kernels over devices.
CPU_GPT = GPT(vocabulary=256, context=64, layers=2, heads=2, width=128, attention="xla")
ACCELERATOR_GPT = GPT(vocabulary=16384, context=512, layers=6, attention="xla")
FSDP = "FSDP"
LEGEND = (
    f"Rates are medians of {ROUNDS} rounds of {PERIOD} steps, for all devices together; a ratio has its "
    "range. A pair of figures has jaxdist's default first. Memory is what the compiler plans for one device."
)


def list_checks() -> Iterator[Check]:
    """Yields the measurements; all processes must run them in this order."""
    transformer = functools.cache(_make_transformer)
    convnet = functools.cache(_make_convnet)
    yield "figures", lambda: LEGEND
    yield "GPT", lambda: _describe_workload(transformer())
    for algorithm in ("all_reduce", FSDP, "gossip", "diloco"):
        yield f"GPT, {algorithm}", partial(_compare_with_baseline, transformer, algorithm)
    for algorithm in ("all_reduce", FSDP):
        yield f"options, {algorithm}", partial(_compare_options, transformer, algorithm)
    yield "CNN", lambda: _describe_workload(convnet())
    yield "CNN, all_reduce", partial(_compare_with_baseline, convnet, "all_reduce")
    yield "input pipeline", doctor_input.measure_rate
    yield "peak memory", _describe_peak_memory


def _choose_dtype() -> np.dtype[Any]:
    """The dtype in which the devices multiply fastest."""
    if jax.default_backend() == "cpu":
        return jnp.dtype(jnp.float32)
    return jnp.dtype(jnp.float16 if default_device_lacks_bfloat16() else jnp.bfloat16)


def _make_transformer() -> Workload:
    if jax.default_backend() == "cpu":
        return workloads.make_transformer(CPU_GPT, batch_size=2)
    return workloads.make_transformer(ACCELERATOR_GPT.clone(dtype=_choose_dtype()), batch_size=8)


def _make_convnet() -> Workload:
    if jax.default_backend() == "cpu":
        return workloads.make_convnet((32, 32, 64, 64), side=32, batch_size=8, dtype=jnp.float32)
    channels = (64, 64, 128, 128, 256, 256, 512, 512)
    return workloads.make_convnet(channels, side=128, batch_size=128, dtype=_choose_dtype())


def _describe_workload(workload: Workload) -> str:
    size = sum(x.size for x in jax.tree.leaves(workload.params))
    units = workload.batch_size * workload.units_per_example * _count_workers()
    dtype = _choose_dtype().name
    return f"{size:,} parameters, {units:,} {workload.unit} a step, in {dtype}, with AdamW"


def _count_workers() -> int:
    return max(jax.device_count(), 2)


def _plan_training(workload: Workload, algorithm: str) -> Training:
    devices = jax.device_count()
    if algorithm == FSDP:
        return Training(workload, "all_reduce", 1, make_mesh((1, devices), (worker.AXIS, "fsdp")))
    return Training(workload, algorithm, _count_workers(), make_mesh((devices,), (worker.AXIS,)))


@contextlib.contextmanager
def _without_compilation_cache() -> Iterator[None]:
    """A cached program would hide its compile time."""
    option = "jax_enable_compilation_cache"
    was_enabled = jax.config.values[option]
    jax.config.update(option, False)
    compilation_cache.reset_cache()
    try:
        yield
    finally:
        jax.config.update(option, was_enabled)
        compilation_cache.reset_cache()


@_without_compilation_cache()
def _compare_with_baseline(make_workload: Callable[[], Workload], algorithm: str) -> str:
    if algorithm == FSDP and jax.device_count() == 1:
        return "not measured, because there is one device"
    training = _plan_training(make_workload(), algorithm)
    programs = {
        "jaxdist": training.compile_with_jaxdist(),
        "hand-written JAX": training.compile_baseline(),
    }
    return _compare(training, programs)


@_without_compilation_cache()
def _compare_options(make_workload: Callable[[], Workload], algorithm: str) -> str:
    training = _plan_training(make_workload(), algorithm)
    options = compiler_options.choose_options(Execution(), training.mesh)
    if not options:
        return "not measured, because jaxdist sets no compiler options for these devices"
    programs = {
        "jaxdist's options": training.compile_with_jaxdist(),
        "XLA's default options": training.compile_with_jaxdist(dict.fromkeys(options)),
    }
    return _compare(training, programs)


def _compare(training: Training, programs: Mapping[str, Program]) -> str:
    _, other_name = programs
    ours, others = training.measure_rates(programs, ROUNDS).values()
    lowest, median, highest = np.percentile(ours / others, (0, 50, 100))
    seconds = " / ".join(f"{x.compile_seconds:.1f}" for x in programs.values())
    memory = " / ".join(_format_bytes(x.memory_bytes) for x in programs.values())
    return (
        f"ok: {median:.2f} ({lowest:.2f} to {highest:.2f}) times the speed of {other_name}; "
        f"{np.median(ours):,.0f} / {np.median(others):,.0f} {training.workload.unit}/s; "
        f"compiles in {seconds} s; memory {memory}"
    )


def _describe_peak_memory() -> str:
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    host_bytes = unit_bytes * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    text = f"{_format_bytes(host_bytes)} in this process"
    statistics = [device.memory_stats() or {} for device in jax.local_devices()]
    device_bytes = max(x.get("peak_bytes_in_use", 0) for x in statistics)
    if device_bytes:
        text += f", {_format_bytes(device_bytes)} on its fullest device"
    return text


def _format_bytes(count: int | None) -> str:
    return "unknown" if count is None else f"{count / 2**20:,.0f} MiB"
