"""Lists the programs that JAX compiles, and the functions that it traces, while a block runs."""

import contextlib
from functools import partial

import jax


@contextlib.contextmanager
def events(name):
    """Gives a list that gets the seconds of each event of that name."""
    seconds = []

    def note(event, duration, **_):
        if event == name:
            seconds.append(duration)

    jax.monitoring.register_event_duration_secs_listener(note)
    try:
        yield seconds
    finally:
        jax.monitoring.unregister_event_duration_listener(note)


# Also of programs that are in JAX's cache.
compilations = partial(events, "/jax/core/compile/backend_compile_duration")
traces = partial(events, "/jax/core/compile/jaxpr_trace_duration")
