"""Lets the programs of one test share an MLIR context in each thread.

JAX makes a context for every program, and loads all dialects into it. For the tiny programs of tests that
takes a third of the time of lowering, and over a megabyte for as long as the program is cached.
"""

import threading

from jax._src.interpreters import mlir
from jaxlib.mlir import ir

MAKE_CONTEXT = mlir.make_ir_context


def renew():
    """Gives each thread a new context for all programs that it lowers from now on."""
    local = threading.local()

    def get_context():
        # A program that is lowered while another one is would be inserted into that one.
        if ir.Context.current is not None:
            return MAKE_CONTEXT()

        if not hasattr(local, "context"):
            local.context = MAKE_CONTEXT()
        return local.context

    mlir.make_ir_context = get_context
