"""Chooses the options with which XLA compiles a training step, and gives them to its `jax.jit`.

The defaults let GPUs compute while they communicate (docs/reference/compiler_options.md). They are separate
options and not the optimization level O1, because XLA lets no flag switch off a pass of that level.
"""

import contextlib
import os
import re
from collections.abc import Callable, Mapping
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, make_single_device_sharding

from jaxdist.errors import Refused
from jaxdist.execution.options import Execution
from jaxdist.execution.sharding.state_sharding import parameter_axes
from jaxdist.execution.sharding.worker_axes import NO_AXES, WorkerAxes
from jaxdist.jaxprs.tracing import is_tracing
from jaxdist.utils import error_texts
from jaxdist.utils.any_mesh import find_own_device, under_any_mesh

Options = Mapping[str, Any]


def _pipeline(collective: str) -> Options:
    return {
        f"xla_gpu_pipeline_{collective}": "COLLECTIVE_PIPELINING_MODE_ON",
        f"xla_gpu_enable_pipelined_{collective}": True,
    }


# Each entry is one setting, with the names that versions of XLA have for it, the newest first.
GPU_DEFAULTS: tuple[Options, ...] = (
    {"xla_gpu_enable_latency_hiding_scheduler": True},
    # With this estimator, XLA schedules no matrix product during the all-reduce of a layer.
    {"xla_gpu_enable_analytical_sol_latency_estimator": False},
    # A loop gathers the weights of the next layer, and sums the gradients of the previous one.
    _pipeline("all_gather"),
    _pipeline("reduce_scatter"),
    _pipeline("all_reduce"),
    # The arrays of a layer are sent together, along whichever dimension each is split.
    {"xla_gpu_enable_all_gather_combine_by_dim": False},
    {"xla_gpu_enable_reduce_scatter_combine_by_dim": False},
    {"xla_gpu_all_gather_combine_threshold_bytes": 128 << 20},
    {"xla_gpu_reduce_scatter_combine_threshold_bytes": 64 << 20},
    {"xla_gpu_all_reduce_combine_threshold_bytes": 128 << 20},
)
# By default one collective is in flight at a time, so only one of several could span a layer or a scan.
# The option is experimental, so this is the least that hides all of the exchange in the manual.
# That has 18 all-to-alls: the codes and the scales of nine arrays.
SEVERAL_IN_FLIGHT: Options = {"xla_gpu_experimental_parallel_collective_overlap_limit": 18}


def check_options(options: Any) -> None:
    """Rejects a value of `Execution.compiler_options` that is no mapping from the names of options."""
    if options is None:
        return
    if isinstance(options, Mapping) and all(map(_is_option_name, options)):
        return
    raise Refused(
        f"compiler_options={options!r}: expected a dict from names without dashes to values; write "
        'compiler_options={"xla_gpu_enable_triton_gemm": False}'
    )


def _is_option_name(name: Any) -> bool:
    return isinstance(name, str) and name.isidentifier()


def get_platform(mesh: Mesh) -> str:
    """The platform for which a step is tuned: "cpu", "gpu" or "tpu"."""
    return mesh.devices.flat[0].platform


def list_defaults(
    execution: Execution, mesh: Mesh, axes: WorkerAxes = NO_AXES
) -> tuple[Options, ...]:
    """The default settings of a step, which has some only on several GPUs."""
    if get_platform(mesh) != "gpu" or mesh.size == 1:
        return ()
    if execution.reproducible:  # A single GPU has to compute the same bits.
        return ()
    if jax.config.values["jax_optimization_level"] == "O0":
        return ()
    if not axes.is_mapped and not execution.overlap:
        return ()  # Plain data parallelism must need no more memory than `jax.jit`.

    has_exchange = execution.overlap and axes.is_mapped
    splits_parameters = bool({*parameter_axes(mesh)} - {*axes.example_axes.free})
    if splits_parameters and not has_exchange:
        return GPU_DEFAULTS  # Each gather in flight would take memory.
    return (*GPU_DEFAULTS, SEVERAL_IN_FLIGHT)


def choose_options(execution: Execution, mesh: Mesh, axes: WorkerAxes = NO_AXES) -> dict[str, Any]:
    """The user's options for a step, and the defaults that neither they nor `XLA_FLAGS` set.

    An option with the value None is left out, so that it has XLA's own default.

    Raises:
      Refused: the compiler does not know one of the user's options.
    """
    user_options = execution.compiler_options or {}
    device = find_own_device(mesh)

    options = {}
    taken_names = {*user_options, *_read_flag_names()}
    for spellings in list_defaults(execution, mesh, axes):
        if taken_names.isdisjoint(spellings):
            options |= _choose_spelling(spellings, device)

    for name, value in user_options.items():
        if value is not None:
            _check_is_accepted(name, value, device)
            options[name] = value
    return options


def _read_flag_names() -> set[str]:
    """The names in `XLA_FLAGS`, which holds flags or the path of a file with flags."""
    flags = os.environ.get("XLA_FLAGS", "").strip()
    if flags and not flags.startswith("-"):
        with contextlib.suppress(OSError):  # XLA reports a file that it cannot read.
            flags = Path(flags).read_text()
    return set(re.findall(r"(?<!\S)--(\w+)", flags))


def _choose_spelling(spellings: Options, device: Any) -> dict[str, Any]:
    """The first of some equivalent options that the compiler accepts; empty if it accepts none."""
    for name, value in spellings.items():
        if not _try_option(name, value, device):
            return {name: value}
    return {}


def _check_is_accepted(name: str, value: Any, device: Any) -> None:
    # Any other error may be due to the trivial program, as for a profile that belongs to the step.
    error = _try_option(name, value, device)
    invalid = error_texts.search(error_texts.INVALID_OPTION, error)
    if invalid:
        raise Refused(
            f"compiler_options has {name}={value!r}: {invalid[1].rstrip('.')}; write a Python value of "
            "that type, such as False or 64"
        )
    if error_texts.search(error_texts.UNKNOWN_OPTION, error):
        raise Refused(
            f"compiler_options has {name!r}, which the compiler of JAX {jax.__version__} for "
            f"{device.platform} does not know; correct the name, or leave it out on these devices"
        )


@cache
@under_any_mesh
def _try_option(name: str, value: Any, device: Any) -> str:
    """Compiles a trivial program with an option, and returns the error message; empty if there is none."""
    scalar = jax.ShapeDtypeStruct((), jnp.float32, sharding=make_single_device_sharding(device))
    try:
        jax.jit(lambda x: x).lower(scalar).compile({name: value})
    except jax.errors.JaxRuntimeError as error:
        return str(error)
    return ""


class JitWithOptions:
    """A jitted function that has compiler options, except where it is called inside another trace.

    JAX rejects options on a nested `jax.jit`. The outermost one compiles the whole program, with its own.
    The options are chosen at the first use, so that a trainer that never steps needs no compiler.
    """

    def __init__(
        self, function: Callable[..., Any], choose: Callable[[], Options], **jit_arguments: Any
    ) -> None:
        self._nested = jax.jit(function, **jit_arguments)
        self._make_outermost = lambda: jax.jit(
            function, compiler_options=dict(choose()), **jit_arguments
        )

    @cached_property
    def _outermost(self) -> Any:
        return self._make_outermost()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the function."""
        jitted = self._nested if is_tracing() else self._outermost
        return jitted(*args, **kwargs)

    def trace(self, *args: Any, **kwargs: Any) -> Any:
        """Traces the function; the result compiles with the options."""
        return self._outermost.trace(*args, **kwargs)

    def lower(self, *args: Any, **kwargs: Any) -> Any:
        """Lowers the function; the result compiles with the options."""
        return self._outermost.lower(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        """The other methods of a jitted function, such as `eval_shape` and `clear_cache`."""
        if name.startswith("__") or not hasattr(self._nested, name):
            raise AttributeError(name)
        return getattr(self._outermost, name)


def make_jit(execution: Execution, mesh: Mesh, axes: WorkerAxes) -> Callable[..., Any]:
    """A function like `jax.jit` that compiles with the options of a step."""
    check_options(execution.compiler_options)
    if not execution.compiler_options and not list_defaults(execution, mesh, axes):
        return jax.jit
    return partial(JitWithOptions, choose=partial(choose_options, execution, mesh, axes))
