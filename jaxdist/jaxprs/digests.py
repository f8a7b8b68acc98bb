"""Computes digests of traced programs, of arrays, and of functions that run on the host.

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

from jaxdist.jaxprs import Jaxpr, JaxprEqn
from jaxdist.jaxprs.table import ANY_CALLS, get_primitive_name
from jaxdist.jaxprs.traversal import interpret, is_jaxpr, list_nested_jaxprs
from jaxdist.utils import package_versions
from jaxdist.utils.keys import as_numpy

# Increase this when the digests change, or the jaxpr that jaxdist traces for the same experiment.
FORMAT = 5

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


def digest_texts(parts: Iterable[Any]) -> str:
    """The digest of some values that have a stable text."""
    text = "\0".join(map(str, parts))
    return hashlib.blake2b(text.encode(errors="backslashreplace"), digest_size=8).hexdigest()


def to_numpy(x: Any) -> np.ndarray:
    """Converts to NumPy. A random key gives its data, and an array that spans hosts gives nothing."""
    if isinstance(x, jax.Array) and not (x.is_fully_addressable or x.is_fully_replicated):
        return np.zeros(0)
    return as_numpy(x)


def digest_array(x: Any) -> str:
    """The digest of the dtype, the shape and the values of an array.

    >>> ones = digest_array(np.ones(3))
    >>> ones == digest_array(np.ones(3)), ones == digest_array(np.ones((3, 1)))
    (True, False)
    """
    array = to_numpy(x)
    digest = hashlib.sha256()
    for block in sample_blocks(array):
        digest.update(block.tobytes())
    return digest_texts([array.dtype, np.shape(x), digest.hexdigest()])


def sample_blocks(array: np.ndarray) -> list[np.ndarray]:
    """All values of a small array, or evenly spaced blocks of one that may be a file of terabytes."""
    if array.nbytes <= WHOLE_BYTES:
        return [array.reshape(-1)]
    size = WHOLE_BYTES // BLOCKS // array.itemsize
    starts = np.linspace(0, array.size - size, BLOCKS).astype(int).tolist()
    return [array.flat[start : start + size] for start in starts]


def checksum_arrays(arrays: Sequence[Any]) -> str | None:
    """A checksum of all values of some arrays; None if they are too large to be read at each start."""
    if sum(x.nbytes for x in arrays) > WHOLE_EXAMPLES_BYTES:
        return None
    checksum = 0
    for array in map(to_numpy, arrays):
        rows = np.atleast_1d(array)
        rows_at_once = 1 + WHOLE_BYTES // max(rows[:1].nbytes, 1)
        for start in range(0, len(rows), rows_at_once):
            checksum = zlib.crc32(rows[start : start + rows_at_once].tobytes(), checksum)
    return f"{checksum:08x}"


def digest_program(
    program: Jaxpr,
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

    >>> def digest(function): return digest_program(jax.make_jaxpr(function)(1.0))
    >>> halves = digest(lambda x: x / 2)
    >>> halves == digest(jax.jit(lambda y: (jnp.sin(y), y / 2)[1])), halves == digest(lambda x: x / 3)
    (True, False)
    """
    digester = _Digester(Counter() if constants is None else constants)
    arguments = [
        digest_texts([index, _describe_type(x)]) for index, x in enumerate(program.in_avals)
    ]
    results = digester.digest_results(program, arguments)
    if operations is not None:
        operations |= digester.operations

    counted_results = [digest for index, digest in enumerate(results) if index not in left_out]
    return digest_texts([*counted_results, *digester.writes])


class _Digester:
    """Computes digests in one pass over a jaxpr and its nested jaxprs."""

    def __init__(self, constants: Counter[float | str]) -> None:
        self.constants = constants
        self.operations: set[str] = set()
        # Equations on mutable arrays count even if they have no results.
        self.writes: list[str] = []

    def digest_results(self, program: Jaxpr, arguments: Sequence[str]) -> list[str]:
        """Computes the digests of a program's results from the digests of its arguments."""
        return interpret(program, arguments, self.digest_equation, self.digest_constant)

    def digest_constant(self, value: Any, aval: Any) -> str:
        """The digest of a constant, which is the same for a scalar literal and an equal scalar array."""
        if _is_reference(aval) or not hasattr(aval, "dtype"):
            return _describe_type(aval)
        if jnp.issubdtype(aval.dtype, jax.dtypes.extended):
            return digest_array(value)

        array = to_numpy(value).astype(aval.dtype, copy=False)
        if array.shape:
            digest = digest_array(array)
            self.constants[digest] += 1
            return digest

        number = array.item()
        if jnp.issubdtype(aval.dtype, jnp.integer):
            self.constants[str(number)] += 1
        elif jnp.issubdtype(aval.dtype, jnp.floating) and math.isfinite(number):
            self.constants[float(f"{abs(number):.6g}")] += 1
        return f"{array.dtype} {number!r}"

    def digest_equation(self, equation: JaxprEqn, operands: list[str]) -> list[str]:
        """The digests of an equation's results."""
        name = get_primitive_name(equation)
        result_types = [_describe_type(x.aval) for x in equation.outvars]
        if name in IDENTITIES:
            return operands
        if name in CASTS and result_types == [_describe_type(x.aval) for x in equation.invars]:
            return operands
        if name in ANY_CALLS:
            return self.digest_results(list_nested_jaxprs(equation)[0], operands)
        if name == "cond":
            index, *inputs = operands
            branches = [self.digest_results(x, inputs) for x in equation.params["branches"]]
            return [
                digest_texts([name, index, *results]) for results in zip(*branches, strict=True)
            ]

        params = [
            f"{key}={self.describe_param(value)}"
            for key, value in sorted(equation.params.items())
            if key not in UNREAD and value is not None
        ]
        digest = digest_texts([name, *operands, *params, *result_types])
        self.operations.add(name)
        if any(_is_reference(x.aval) for x in equation.invars):
            self.writes.append(digest)
        return [f"{digest}.{index}" for index in range(len(result_types))]

    def describe_param(self, value: Any) -> str:
        """Describes an equation's parameter as a string without memory addresses."""
        if is_jaxpr(value):
            inputs = value.in_avals
            arguments = [f"argument {index} {_describe_type(x)}" for index, x in enumerate(inputs)]
            return digest_texts(self.digest_results(value, arguments))
        if hasattr(value, "callback_func"):
            return digest_function(value.callback_func)
        if hasattr(value, "random_bits"):  # This is a PRNG implementation.
            return value.name
        if isinstance(value, tuple | list):
            return f"({', '.join(map(self.describe_param, value))})"
        if isinstance(value, np.ndarray | jax.Array):
            return digest_array(value)
        if isinstance(value, enum.Enum):
            return value.name
        return ADDRESS.sub("", str(value))


def _describe_type(aval: object) -> str:
    return f"{getattr(aval, 'dtype', '')}{getattr(aval, 'shape', '')}"


def _is_reference(aval: object) -> bool:
    """Whether this is the type of a mutable array, a `jax.Ref`."""
    return hasattr(aval, "inner_aval")


def digest_function(function: Any) -> str:
    """The digest of a function that cannot be traced: its instructions, and the constants that it names.

    Functions that it calls are included if they are in its module or its closure. Mutable objects are left
    out.

    >>> def scaled(by): return lambda x: by * x
    >>> doubles = digest_function(scaled(2))
    >>> doubles == digest_function(scaled(2)), doubles == digest_function(scaled(3))
    (True, False)
    """
    return digest_texts(_walk_value(function, set()))


def _walk_value(value: object, seen: set[int]) -> Iterator[object]:
    """Yields what identifies a constant or a function; `seen` has the ids of the visited functions."""
    if value is None or isinstance(value, int | float | str | bytes):
        yield repr(value)
    elif isinstance(value, tuple):
        for part in value:
            yield from _walk_value(part, seen)
    elif isinstance(value, functools.partial):
        yield from _walk_value((value.func, value.args, *sorted(value.keywords.items())), seen)
    elif isinstance(value, MethodType):
        yield from _walk_value(value.__func__, seen)
    elif isinstance(value, FunctionType) and id(value) not in seen:
        seen.add(id(value))
        # The library's own code changes with its version, and not with the user's edits.
        if (value.__module__ or "").startswith("jaxdist."):
            yield value.__qualname__
        else:
            yield from _walk_instructions(value.__code__, value.__globals__, seen)
        keyword_defaults = value.__kwdefaults__ or {}
        yield from _walk_value((value.__defaults__, *keyword_defaults.values()), seen)
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # The variable has no value yet.
                yield from _walk_value(cell.cell_contents, seen)


def _walk_instructions(
    code: CodeType, module_globals: Mapping[str, Any], seen: set[int]
) -> Iterator[object]:
    """Yields the bytecode of a function, and what identifies the globals that it uses."""
    for instruction in dis.get_instructions(code):
        if instruction.opname == "NOP" or instruction.opcode == dis.EXTENDED_ARG:
            continue
        yield instruction.opname

        argument = instruction.argval
        if isinstance(argument, CodeType):
            yield from _walk_instructions(argument, module_globals, seen)
        elif instruction.opcode in (*dis.haslocal, *dis.hasfree):
            yield instruction.arg  # The name of a variable does not count.
        elif instruction.opcode not in dis.hasjrel:
            yield sorted(map(repr, argument)) if isinstance(argument, frozenset) else repr(argument)

        if instruction.opname.endswith("GLOBAL"):
            value = module_globals.get(str(argument))
            is_imported = getattr(value, "__globals__", module_globals) is not module_globals
            if value is not None and not is_imported:
                yield from _walk_value(value, seen)


def collect_versions() -> dict[str, Any]:
    """The library versions, backend and fingerprint format, all of which can change a jaxpr."""
    return {
        **package_versions.environment_versions(),
        "on": jax.default_backend(),
        "format": FORMAT,
    }


def describe_shapes(params: Any) -> str:
    """A short text that identifies the names, shapes and dtypes of parameters."""
    leaves = jax.tree_util.tree_leaves_with_path(params)
    text = " ".join(f"{jax.tree_util.keystr(path)} {x.dtype}{x.shape}" for path, x in leaves)
    count = sum(x.size for _, x in leaves)
    return f"{count:,} numbers in {len(leaves)}, {hashlib.sha256(text.encode()).hexdigest()[:8]}"
