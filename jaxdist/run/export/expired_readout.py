"""Renews a stored readout that JAX no longer reads, without the code that trained the model.

What expires after six months is the container of `jax.export`. The StableHLO module in it has its own, longer
compatibility, so it is put into a new container.
"""

import dataclasses
import re
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flatbuffers import number_types
from flatbuffers.table import Table

# The slots of the container's fields, which FlatBuffers keeps fixed when a schema grows.
PLATFORMS = 22
MODULE = 30
CONVENTION = 32
KEPT_ARGUMENTS = 34
KINDS = {"f": "float", "bf": "bfloat", "i": "int", "ui": "uint"}


def renew_program(program: bytes, arguments: Sequence[Any]) -> bytes:
    """A program from arrays to a list of arrays in this JAX's format; the program itself if that fails."""

    def make_container(results: list[jax.ShapeDtypeStruct]) -> jax.export.Exported:
        function = jax.jit(lambda *_: [jnp.zeros(x.shape, x.dtype) for x in results])
        shapes = (jax.ShapeDtypeStruct(x.shape, x.dtype) for x in arguments)
        contents = _read_contents(program)
        placeholder = jax.export.export(function, platforms=contents["platforms"])(*shapes)
        return dataclasses.replace(placeholder, **contents)

    try:
        # The first container only serves to read the module, which knows the shapes of its results.
        results = _parse_result_shapes(make_container([]).mlir_module())
        return bytes(make_container(results).serialize())
    except Exception:  # A damaged file raises several types, and its reader reports it.
        return program


def _read_contents(program: bytes) -> dict[str, Any]:
    table: Any = Table(program, int.from_bytes(program[:4], "little"))
    kept = table.GetVectorAsNumpy(number_types.Uint16Flags, table.Offset(KEPT_ARGUMENTS))
    platforms = table.Offset(PLATFORMS)
    first = table.Vector(platforms)
    count = table.VectorLen(platforms)
    return {
        "platforms": tuple(table.String(first + 4 * i).decode() for i in range(count)),
        "mlir_module_serialized": table.String(table.Pos + table.Offset(MODULE)),
        "calling_convention_version": table.GetSlot(CONVENTION, 0, number_types.Uint16Flags),
        "module_kept_var_idx": tuple(kept.tolist()),
    }


def _parse_result_shapes(module: str) -> list[jax.ShapeDtypeStruct]:
    """The shapes of what a module returns.

    >>> module = "public @main() -> (tensor<2x3xbf16>, tensor<i1>) {"
    >>> [(x.shape, x.dtype.name) for x in _parse_result_shapes(module)]
    [((2, 3), 'bfloat16'), ((), 'bool')]
    """
    (signature,) = re.findall(r"public @main\(.*\) -> (.*)", module)

    def parse_shape(text: str) -> jax.ShapeDtypeStruct:
        *sizes, element = text.split("x")
        dtype = "bool" if element == "i1" else re.sub(r"\D+", lambda x: KINDS[x[0]], element)
        return jax.ShapeDtypeStruct(tuple(map(int, sizes)), jnp.dtype(dtype))

    return [parse_shape(text) for text in re.findall(r"tensor<(.*?)>", signature)]
