"""Keeps JAX's compilation cache from serving CPU programs whose collectives would lose their order.

When XLA loads a CPU program, each branch and each loop body gets a communicator of its own. A collective in
one of them can then run at the same time as one outside, and the process crashes or hangs. The step of local
SGD is such a program. This happens with JAX 0.10.2, and was not seen with 0.12.1.
"""

import functools
import re
from collections.abc import Callable
from typing import Any

import jax

from jaxdist.utils import compat, patches

COLLECTIVE = re.compile(r" (all-reduce|all-gather|all-to-all|reduce-scatter|collective-permute)\(")
END_OF_COMPUTATION = "\n}"


@functools.cache
def guard_compilation_cache(platform: str) -> None:
    """Makes JAX compile such programs again, until this process ends, if the platform of a step is the CPU.

    The patch cannot be limited to a block, because the user's own `jax.jit` may compile a step at any time.
    """
    if platform != "cpu" or jax.__version_info__ >= (0, 12, 1) or compat.compiler() is None:
        return

    consequence = "On several CPU devices, set JAX_ENABLE_COMPILATION_CACHE=0, or a step may crash."
    patches.keep_until_exit(
        patches.replaced(compat.compiler(), "_cache_read", _read_if_safe, consequence=consequence)
    )


@patches.wrapper
def _read_if_safe(
    read: Callable[..., Any], /, *args: Any, **options: Any
) -> tuple[Any, int | None]:
    executable, compile_seconds = read(*args, **options)
    if executable is not None and _may_reorder_collectives(executable):
        return None, None
    return executable, compile_seconds


def _may_reorder_collectives(executable: Any) -> bool:
    client = executable.client
    if client.platform != "cpu" or client.device_count() == 1:
        return False

    text = "".join(module.to_string() for module in executable.hlo_modules())
    communicating = [x for x in text.split(END_OF_COMPUTATION) if COLLECTIVE.search(x)]
    return len(communicating) > 1
