"""Keeps Python's garbage collector from stalling a trace or the training loop."""

import contextlib
import gc
from collections.abc import Iterator

# Python may start with a few hundred frozen objects.
MOST_FROZEN_BY_PYTHON = 10_000


@contextlib.contextmanager
def freeze_live_objects() -> Iterator[None]:
    """Hides all objects that exist now from the collector, until the block ends.

    A full collection holds the interpreter's lock while it visits all modules and traced programs, which
    takes 0.2 s or more. Orbax allocates enough objects to cause one in about every second save.
    """
    if gc.get_freeze_count() > MOST_FROZEN_BY_PYTHON:  # The program manages the collector itself.
        yield
        return

    gc.collect()  # Frozen garbage would keep its arrays on the devices.
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """Lets the collector rest in a block that may trace.

    A trace makes millions of objects that live until its end. Visiting them again and again takes a fifth of
    the time, and frees none.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
