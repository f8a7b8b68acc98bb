"""Lets a process share a GPU with others, where JAX would reserve 75 % of its memory for each of them."""

import os

PREALLOCATE = "XLA_PYTHON_CLIENT_PREALLOCATE"
# Whoever sets one of these has planned the memory. The last is the earlier name of the one before it.
USER_SETTINGS = (
    PREALLOCATE,
    "XLA_PYTHON_CLIENT_ALLOCATOR",
    "XLA_CLIENT_MEM_FRACTION",
    "XLA_PYTHON_CLIENT_MEM_FRACTION",
)


def allocate_on_demand() -> None:
    """Makes JAX take GPU memory as it needs it, unless the user chose or JAX has initialized its devices.

    This is no default for every process: such memory fragments, and JAX takes at most 75 % of a GPU in this
    way, whereas a reserved pool may grow to all of it.
    """
    if not any(os.environ.get(name) for name in USER_SETTINGS):
        os.environ[PREALLOCATE] = "false"
