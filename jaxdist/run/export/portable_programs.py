"""Serializes functions with `jax.export`, and loads programs that somebody else may have written."""

import re
from collections.abc import Callable
from typing import Any

import jax

from jaxdist.errors import Refused
from jaxdist.type_aliases import PyTree
from jaxdist.utils import error_texts

# JAX can lower for all of these platforms without having the devices, and the file hardly grows.
PLATFORMS = ("cpu", "cuda", "tpu")
# The JAX option that holds a regex for what to remove from the names of source files.
SOURCES = "jax_hlo_source_file_canonicalization_regex"


def serialize_function(function: Callable[..., PyTree], *shapes: PyTree) -> bytes:
    """Serializes a function with `jax.export`, for arguments of these shapes.

    JAX records the source location of each operation. A published model would then reveal its authors'
    folders, so the file names are removed.
    """
    before = getattr(jax.config, SOURCES)
    jax.config.update(SOURCES, ".*")
    try:
        exported = jax.export.export(jax.jit(function), platforms=PLATFORMS)(*shapes)
        return bytes(exported.serialize())
    finally:
        jax.config.update(SOURCES, before)


def is_readable(program: bytes) -> bool:
    """Whether this JAX can read a stored program; true if there is none."""
    try:
        return not program or bool(load_program(program))
    except Refused:
        return False


def load_program(program: bytes) -> jax.export.Exported:
    """Loads a program that somebody else may have written. It may compute, but must not call Python.

    Raises:
      Refused: it calls a function of the host, or this JAX cannot read it.
    """
    try:
        exported = jax.export.deserialize(bytearray(program))
        text = exported.mlir_module()
    except Exception as error:  # Flatbuffers raises several types for a damaged file.
        if error_texts.search(error_texts.EXPIRED_PROGRAM, error):
            why = "reads programs for six months, and that of this model is older"
        else:
            why = (
                "cannot read the model's program, which is damaged, or of an older JAX, or of a newer one "
                "(then run pip install -U jax)"
            )
        raise Refused(
            f"JAX {jax.__version__} {why}. To renew it, repeat the jaxdist train or jd.train that made the "
            "run, which trains nothing again, and export it again if this is an export. The parameters need "
            "no program: jaxdist export RUN --to model.safetensors"
        ) from error

    callbacks = re.findall(r"custom_call @(\w*callback\w*)", text)
    if callbacks:
        raise Refused(
            f"the model's program calls {min(callbacks)}, a function of the host: it is not run"
        )
    return exported


def make_shape(x: Any) -> jax.ShapeDtypeStruct:
    """Shape and dtype of an array, without its sharding."""
    return jax.ShapeDtypeStruct(x.shape, x.dtype)
