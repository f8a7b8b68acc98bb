"""Traces what a loss writes to the weights of NNX modules, as `nnx.WeightNorm` and `nnx.SpectralNorm` do."""

import contextlib
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jaxdist.adapter.leaves import Path, is_instance
from jaxdist.adapter.structure import flatten
from jaxdist.jaxprs import list_input_types
from jaxdist.jaxprs.editing import Cut, make_slicer
from jaxdist.utils.keys import is_key
from jaxdist.utils.patches import spy_on


class Write(NamedTuple):
    """The value that a loss leaves in an `nnx.Param`.

    Attributes:
      cut: computes it.
      operands: the path of each array of the model that `cut` reads, by its position.
      sources: the paths of all arrays on which it depends, also through state that the loss changes.
      reads_inputs: whether it depends in that way on the batch, the step or random numbers.
    """

    cut: Cut
    operands: dict[int, Path]
    sources: frozenset[Path]
    reads_inputs: bool

    def compute(self, arrays: Mapping[Path, jax.Array]) -> jax.Array:
        """The value for these arrays of the model."""
        types = zip(self.cut.reads, list_input_types(self.cut.program), strict=True)
        (value,) = self.cut({i: arrays[self.operands[i]].astype(x.dtype) for i, x in types})
        return value


@contextlib.contextmanager
def watch_writes() -> Iterator[list[None]]:
    """Yields a list that stays empty unless the block may have written to an `nnx.Param`."""
    calls: list[None] = []

    def record(*_: Any, **__: Any) -> None:
        calls.append(None)

    nnx = sys.modules.get("flax.nnx")
    if nnx is None:
        yield calls
        return
    with spy_on(nnx.Param, "set_value", record), spy_on(nnx, "update", record):
        yield calls


def trace_writes(function: Callable[[Any, Any], Any], model: Any, inputs: Any) -> dict[Path, Write]:
    """The writes of `function(model, inputs)` by path, in at least float32, so that they round no weight."""
    flat = flatten(model)
    paths = [leaf.path for leaf in flat.leaves]
    changed: list[int] = []

    def list_new_arrays(arrays: list[Any], inputs: Any) -> list[Any]:
        model = flat.structure.merge(arrays)
        function(model, inputs)
        new = {leaf.path: leaf.value for leaf in flatten(model).leaves}
        results = [new.get(path, old) for path, old in zip(paths, arrays, strict=True)]
        changed.extend(i for i, x in enumerate(results) if x is not arrays[i])
        return results

    arrays = [leaf.value for leaf in flat.leaves]
    program = jax.make_jaxpr(list_new_arrays)(*jax.tree.map(_widen, (arrays, inputs)))
    slicer = make_slicer(program)
    cuts = {i: slicer([i]) for i in changed}

    def find_sources(index: int) -> list[int]:
        sources = list(cuts[index].reads)
        for source in sources:  # The list grows during this search.
            if source in cuts:
                sources += [i for i in cuts[source].reads if i not in sources]
        return sources

    writes = {}
    for index, cut in cuts.items():
        if not is_instance(flat.leaves[index].box, "flax.nnx", "Param"):
            continue
        sources = find_sources(index)
        of_model = [i for i in sources if i < len(paths) and not is_key(arrays[i])]
        writes[paths[index]] = Write(
            cut=cut,
            operands={i: paths[i] for i in cut.reads if i in of_model},
            sources=frozenset(paths[i] for i in of_model),
            reads_inputs=of_model != sources,
        )
    return writes


def _widen(x: Any) -> jax.ShapeDtypeStruct:
    array_type = jax.typeof(x)
    dtype = jnp.float32 if array_type.dtype in (jnp.bfloat16, jnp.float16) else array_type.dtype
    return jax.ShapeDtypeStruct(array_type.shape, dtype, sharding=array_type.sharding)
