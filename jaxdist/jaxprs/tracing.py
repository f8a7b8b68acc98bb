"""Tells whether JAX is tracing the calling code."""

from jax.core import eval_context
from jax.extend.core import get_opaque_trace_state


def identify_trace() -> object:
    """A value that is equal for all code under the same transformation."""
    return get_opaque_trace_state()


def is_tracing() -> bool:
    """Whether the caller runs under a transformation, such as `jax.jit`, `lax.scan` or `jax.eval_shape`.

    The arguments of a function do not show this, because a call on constants is traced too.

    >>> import jax
    >>> is_tracing(), bool(jax.jit(is_tracing)())
    (False, True)
    """
    current = get_opaque_trace_state()
    with eval_context():
        return current != get_opaque_trace_state()
