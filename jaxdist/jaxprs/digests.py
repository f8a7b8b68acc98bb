"""Digests of what a traced program computes, of arrays, and of functions that run on the host.

The digest of a value in a jaxpr is made from its operation and the digests of its operands. So it does not
depend on names, on the order of independent equations, on unused ones, or on where `jax.jit` was called.
"""

import contextlib
import dis
import enum
import functools
import hashlib
import math
import re
import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from types import CodeType, FunctionType, MethodType
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.jaxprs import ClosedJaxpr
from jaxdist.jaxprs.table import ANY_CALLS, name_of
from jaxdist.jaxprs.traversal import closed, interpret, is_jaxpr, nested
from jaxdist.utils import package_versions
from jaxdist.utils.keys import as_numpy

# Stored digests depend on the following sets, so they are not taken from `jaxprs/table.py`.
# Primitives that return their operands unchanged, and casts, which do so if the type stays the same.
IDENTITIES = {"pvary", "reshard", "sharding_constraint", "copy", "optimization_barrier", "name"}
CASTS = {"convert_element_type", "broadcast_in_dim", "reshape"}
# Parameters that only say where or how a value is computed, or that the result types already show.
UNREAD = {"sharding", "out_sharding", "weak_type", "unroll", "linear", "out_dtype", "dtype"}
UNREAD |= {"num_consts", "num_carry", "ft_in", "ft_out", "_split_transpose"}
ADDRESS = re.compile(r"0x[0-9a-f]{6,}")
# Of a larger array, only evenly spaced blocks of this total size are read.
WHOLE_BYTES = 16 * 2**20
BLOCKS = 128
# Examples of up to this size in all are also read whole, which takes about a second.
WHOLE_EXAMPLES_BYTES = 2**30


def of_texts(parts: Iterable[Any]) -> str:
    """The digest of some values that have a stable text."""
    text = "\0".join(map(str, parts))
    return hashlib.blake2b(text.encode(errors="backslashreplace"), digest_size=8).hexdigest()


def on_host(x: Any) -> np.ndarray:
    """Converts to NumPy. A random key gives its data, and an array that spans hosts gives nothing."""
    if isinstance(x, jax.Array) and not (x.is_fully_addressable or x.is_fully_replicated):
        return np.zeros(0)
    return as_numpy(x)


def of_array(x: Any) -> str:
    """The digest of the dtype, the shape and the values of an array.

    >>> of_array(np.ones(3)) == of_array(np.ones(3)), of_array(np.ones(3)) == of_array(np.ones((3, 1)))
    (True, False)
    """
    array = on_host(x)
    digest = hashlib.sha256()
    for block in sample_blocks(array):
        digest.update(block.tobytes())
    return of_texts([array.dtype, np.shape(x), digest.hexdigest()])


def sample_blocks(array: np.ndarray) -> list[np.ndarray]:
    """All values of a small array, or evenly spaced blocks of one that may be a file of terabytes."""
    if array.nbytes <= WHOLE_BYTES:
        return [array.reshape(-1)]
    size = WHOLE_BYTES // BLOCKS // array.itemsize
    starts = np.linspace(0, array.size - size, BLOCKS).astype(int).tolist()
    return [array.flat[start : start + size] for start in starts]


def of_all_values(arrays: Sequence[Any]) -> str | None:
    """A checksum of all values of some arrays; None if they are too large to be read at each start."""
    if sum(x.nbytes for x in arrays) > WHOLE_EXAMPLES_BYTES:
        return None
    checksum = 0
    for array in map(on_host, arrays):
        rows = np.atleast_1d(array)
        rows_at_once = 1 + WHOLE_BYTES // max(rows[:1].nbytes, 1)
        for start in range(0, len(rows), rows_at_once):
            checksum = zlib.crc32(rows[start : start + rows_at_once].tobytes(), checksum)
    return f"{checksum:08x}"


def of_program(
    program: ClosedJaxpr,
    constants: Counter[float | str] | None = None,
    operations: set[str] | None = None,
    *,
    left_out: Collection[int] = (),
) -> str:
    """The digest of what a program computes, with its constants.

    Args:
      program: a traced function.
      constants: counts the magnitudes of the program's floating-point scalars, such as learning rates, and
        a string for each other constant. Unlike the equations, these are usually the same in another version
        of JAX.
      operations: collects the names of the primitives.
      left_out: the positions of the results that do not count.

    >>> def digest(function): return of_program(jax.make_jaxpr(function)(1.0))
    >>> halves = digest(lambda x: x / 2)
    >>> halves == digest(jax.jit(lambda y: (jnp.sin(y), y / 2)[1])), halves == digest(lambda x: x / 3)
    (True, False)
    """
    walk = _Walk(Counter() if constants is None else constants)
    given = [of_texts([place, _type(x)]) for place, x in enumerate(program.in_avals)]
    results = [x for place, x in enumerate(walk.results(program, given)) if place not in left_out]
    if operations is not None:
        operations |= walk.operations
    return of_texts([*results, *walk.writes])


class _Walk:
    """Computes digests in one pass over a jaxpr and its nested jaxprs."""

    def __init__(self, constants: Counter[float | str]) -> None:
        self.constants = constants
        self.operations: set[str] = set()
        # Equations on mutable arrays count even if they have no results.
        self.writes: list[str] = []

    def results(self, program: Any, given: Sequence[str]) -> list[str]:
        """Computes the digests of a program's results from the digests of its arguments."""
        return interpret(program, given, self.equation, self.constant)

    def constant(self, value: Any, aval: Any) -> str:
        """The digest of a constant, which is the same for a scalar literal and an equal scalar array."""
        if hasattr(aval, "inner_aval") or not hasattr(aval, "dtype"):
            return _type(aval)
        if jnp.issubdtype(aval.dtype, jax.dtypes.extended):
            return of_array(value)
        array = on_host(value).astype(aval.dtype, copy=False)
        if array.shape:
            digest = of_array(array)
            self.constants[digest] += 1
            return digest
        if jnp.issubdtype(aval.dtype, jnp.integer):
            self.constants[str(array.item())] += 1
        elif jnp.issubdtype(aval.dtype, jnp.floating) and math.isfinite(array.item()):
            self.constants[float(f"{abs(array.item()):.6g}")] += 1
        return f"{array.dtype} {array.item()!r}"

    def equation(self, equation: Any, operands: list[str]) -> list[str]:
        """The digests of an equation's results."""
        name, params = name_of(equation), equation.params
        types = [_type(x.aval) for x in equation.outvars]
        if name in IDENTITIES or (
            name in CASTS and types == [_type(x.aval) for x in equation.invars]
        ):
            return operands
        if name in ANY_CALLS:
            return self.results(nested(equation)[0], operands)
        if name == "cond":
            branches = [self.results(branch, operands[1:]) for branch in params["branches"]]
            return [of_texts([name, operands[0], *each]) for each in zip(*branches, strict=True)]
        options = [
            f"{option}={self.option(value)}"
            for option, value in sorted(params.items())
            if option not in UNREAD and value is not None
        ]
        self.operations.add(name)
        whole = of_texts([name, *operands, *options, *types])
        if any(hasattr(x.aval, "inner_aval") for x in equation.invars):
            self.writes.append(whole)
        return [f"{whole}.{place}" for place in range(len(types))]

    def option(self, value: Any) -> str:
        """Describes an equation's parameter as a string without memory addresses."""
        if is_jaxpr(value):
            inputs = closed(value).in_avals
            given = [f"argument {place} {_type(x)}" for place, x in enumerate(inputs)]
            return of_texts(self.results(value, given))
        if hasattr(value, "callback_func"):
            return of_function(value.callback_func)
        if hasattr(value, "random_bits"):  # This is a PRNG implementation.
            return value.name
        if isinstance(value, tuple | list):
            return f"({', '.join(map(self.option, value))})"
        if isinstance(value, np.ndarray | jax.Array):
            return of_array(value)
        return value.name if isinstance(value, enum.Enum) else ADDRESS.sub("", str(value))


def _type(x: Any) -> str:
    return f"{getattr(x, 'dtype', '')}{getattr(x, 'shape', '')}"


def of_function(function: Any) -> str:
    """The digest of a function that cannot be traced: its instructions, and the constants that it names.

    Functions that it calls are included if they are in its module or its closure. Mutable objects are left
    out.

    >>> def scaled(by): return lambda x: by * x
    >>> of_function(scaled(2)) == of_function(scaled(2)), of_function(scaled(2)) == of_function(scaled(3))
    (True, False)
    """
    return of_texts(_parts(function, set()))


def _parts(value: Any, seen: set[int]) -> Iterator[Any]:
    if value is None or isinstance(value, int | float | str | bytes):
        yield repr(value)
    elif isinstance(value, tuple):
        for part in value:
            yield from _parts(part, seen)
    elif isinstance(value, functools.partial):
        yield from _parts((value.func, value.args, *sorted(value.keywords.items())), seen)
    elif isinstance(value, MethodType):
        yield from _parts(value.__func__, seen)
    elif isinstance(value, FunctionType) and id(value) not in seen:
        seen.add(id(value))
        # The library's own code changes with its version, and not with the user's edits.
        if (value.__module__ or "").startswith("jaxdist."):
            yield value.__qualname__
        else:
            yield from _instructions(value.__code__, value.__globals__, seen)
        yield from _parts((value.__defaults__, *(value.__kwdefaults__ or {}).values()), seen)
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # The variable has no value yet.
                yield from _parts(cell.cell_contents, seen)


def _instructions(code: CodeType, names: Mapping[str, Any], seen: set[int]) -> Iterator[Any]:
    for instruction in dis.get_instructions(code):
        name, value = instruction.opname, instruction.argval
        if name == "NOP" or instruction.opcode == dis.EXTENDED_ARG:
            continue
        yield name
        if isinstance(value, CodeType):
            yield from _instructions(value, names, seen)
        elif instruction.opcode in (*dis.haslocal, *dis.hasfree):
            yield instruction.arg  # the name of a variable does not count
        elif instruction.opcode not in dis.hasjrel:
            yield sorted(map(repr, value)) if isinstance(value, frozenset) else repr(value)
        held = names.get(str(value)) if name.endswith("GLOBAL") else None
        if held is not None and getattr(held, "__globals__", names) is names:
            yield from _parts(held, seen)


FORMAT = 5  # increase it when the digests change, or the jaxpr that jaxdist traces for the same experiment


def versions() -> dict[str, Any]:
    """The library versions, backend and fingerprint format, all of which can change a jaxpr."""
    return {
        **package_versions.environment_versions(),
        "on": jax.default_backend(),
        "format": FORMAT,
    }


def shapes_text(params: Any) -> str:
    """A short text that identifies the names, shapes and dtypes of parameters."""
    leaves = jax.tree_util.tree_leaves_with_path(params)
    text = " ".join(f"{jax.tree_util.keystr(path)} {x.dtype}{x.shape}" for path, x in leaves)
    count = sum(x.size for _, x in leaves)
    return f"{count:,} numbers in {len(leaves)}, {hashlib.sha256(text.encode()).hexdigest()[:8]}"
