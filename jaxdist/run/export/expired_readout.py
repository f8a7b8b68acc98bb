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
PLATFORMS, MODULE, CONVENTION, KEPT_ARGUMENTS = 22, 30, 32, 34
KINDS = {"f": "float", "bf": "bfloat", "i": "int", "ui": "uint"}


def renewed(program: bytes, arguments: Sequence[Any]) -> bytes:
    """A program from arrays to a list of arrays in this JAX's format; the program itself if that fails."""

    def container(results: list[jax.ShapeDtypeStruct]) -> Any:
        function = jax.jit(lambda *_: [jnp.zeros(x.shape, x.dtype) for x in results])
        shapes = (jax.ShapeDtypeStruct(x.shape, x.dtype) for x in arguments)
        contents = _contents(program)
        made = jax.export.export(function, platforms=contents["platforms"])(*shapes)
        return dataclasses.replace(made, **contents)

    try:
        return bytes(container(_results(container([]).mlir_module())).serialize())
    except Exception:  # A damaged file raises several types, and its reader reports it.
        return program


def _contents(program: bytes) -> dict[str, Any]:
    table: Any = Table(program, int.from_bytes(program[:4], "little"))
    kept = table.GetVectorAsNumpy(number_types.Uint16Flags, table.Offset(KEPT_ARGUMENTS))
    first, count = table.Vector(at := table.Offset(PLATFORMS)), table.VectorLen(at)
    return {
        "platforms": tuple(table.String(first + 4 * i).decode() for i in range(count)),
        "mlir_module_serialized": table.String(table.Pos + table.Offset(MODULE)),
        "calling_convention_version": table.GetSlot(CONVENTION, 0, number_types.Uint16Flags),
        "module_kept_var_idx": tuple(kept.tolist()),
    }


def _results(module: str) -> list[jax.ShapeDtypeStruct]:
    """The shapes of what a module returns.

    >>> [(x.shape, x.dtype.name) for x in _results("public @main() -> (tensor<2x3xbf16>, tensor<i1>) {")]
    [((2, 3), 'bfloat16'), ((), 'bool')]
    """
    (signature,) = re.findall(r"public @main\(.*\) -> (.*)", module)

    def shape(text: str) -> jax.ShapeDtypeStruct:
        *sizes, element = text.split("x")
        dtype = "bool" if element == "i1" else re.sub(r"\D+", lambda x: KINDS[x[0]], element)
        return jax.ShapeDtypeStruct(tuple(map(int, sizes)), jnp.dtype(dtype))

    return [*map(shape, re.findall(r"tensor<(.*?)>", signature))]
