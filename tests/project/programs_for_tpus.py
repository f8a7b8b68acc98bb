"""Runs a command on the CPU, lowers each of its programs for TPUs too, and prints what they contain.

python programs_for_tpus.py train CONFIG [OPTIONS]
"""

import json
import sys

from jax._src import core
from jax._src.interpreters import mlir

from jaxdist.cli.main import main

lower = mlir.lower_jaxpr_to_module
programs = []


def list_equations(jaxpr, *, is_in_kernel=False):
    """Yields all equations, each with whether it is part of a kernel."""
    for equation in jaxpr.eqns:
        yield equation, is_in_kernel
        is_kernel = is_in_kernel or equation.primitive.name == "pallas_call"
        for inner in core.jaxprs_in_params(equation.params):
            yield from list_equations(inner, is_in_kernel=is_kernel)


def count_rejected_products(jaxpr):
    """Counts the products of bfloat16 in kernels at a precision that the TPU compiler rejects."""
    return sum(
        is_in_kernel
        and equation.primitive.name == "dot_general"
        and any(x.aval.dtype == "bfloat16" for x in equation.invars)
        and "HIGH" in str(equation.params["precision"])
        for equation, is_in_kernel in list_equations(jaxpr)
    )


def lower_twice(name, closed, **options):
    if options["platforms"] != ("cpu",):  # An exported program is for all platforms already.
        return lower(name, closed, **options)
    program = {"name": name, "rejected_products": count_rejected_products(closed.jaxpr)}
    programs.append(program)  # It lacks the next field if a caller hides an error.
    text = str(lower(name, closed, **options | {"platforms": ("tpu",)}).module)
    program["has_kernel"] = "tpu_custom_call" in text
    return lower(name, closed, **options)


if __name__ == "__main__":
    mlir.lower_jaxpr_to_module = lower_twice
    code = main(sys.argv[1:])
    print(json.dumps(programs))
    sys.exit(code)
