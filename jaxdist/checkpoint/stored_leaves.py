"""Builds the leaves of a state from a checkpoint, which may have an earlier format."""

import math
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jaxdist.checkpoint import checks, migrations, orbax_arrays
from jaxdist.checkpoint.migrations import Origin
from jaxdist.errors import Refused

Leaves = Sequence[tuple[str, Any]]


class Plan(NamedTuple):
    """How the leaves of a state are built from the stored leaves.

    Attributes:
      needed: shape, dtype and sharding of each stored leaf, by its position.
      origins: how each leaf of the state is made.
      places: for each leaf of the state, the positions of its sources.
    """

    needed: dict[int, Any]
    origins: list[Origin]
    places: list[list[int]]


def plan(
    step: int, about: Mapping[str, Any], leaves: Leaves, *, partial: int | None = None
) -> Plan:
    """Finds out which stored leaves a state needs, and where its devices need them.

    Args:
      step: the step number.
      about: the metadata of the step.
      leaves: the expected leaves, with their paths and shardings.
      partial: the format of the leaves, if they may be only some of the step's. None means that they are all
        of them, in the newest format.

    Raises:
      Refused: the step has another tree, or other shapes or dtypes.
    """
    saved, wanted = about["leaves"], orbax_arrays.signature([*leaves])
    origins = migrations.origins(
        [name for name, *_ in saved],
        [name for name, *_ in wanted],
        stored_format=about["format"],
        wanted_format=partial,
    )
    stored = {name: what for name, *what in saved}
    shapes = {name: shape for name, shape, _ in wanted}
    origins = [
        origin if name in stored else migrations.added(name, stored) or origin
        for origin, (name, *_) in zip(origins, wanted, strict=True)
    ]
    origins = [
        _of_flat_shards(_of_lora(origin, stored, leaf), stored, leaf, shapes)
        for origin, leaf in zip(origins, wanted, strict=True)
    ]
    _check(step, saved, wanted, origins, partial=partial is not None)
    known = {name: place for place, (name, *_) in enumerate(saved)}
    places = [[known[name] for name in origin.sources] for origin in origins]
    if origins == [Origin((name,)) for name, *_ in saved]:
        places = [[place] for place in range(len(saved))]  # several leaves may have the same path
    needed: dict[int, Any] = {}
    for (_, like), origin, of_leaf in zip(leaves, origins, places, strict=True):
        for place in of_leaf:
            if origin.compute is None:
                needed[place] = like
            # A source that the state also has is read with the sharding that the state wants.
            else:
                _, shape, dtype = saved[place]
                needed.setdefault(place, _sharded_like(shape, dtype, like))
    return Plan(needed, origins, places)


def made_from(data: Mapping[str, jax.Array], plan: Plan, leaves: Leaves) -> list[jax.Array]:
    """Makes the leaves of a state from the stored arrays; all processes call this function.

    Args:
      data: what `orbax_arrays.read` has returned for `plan.needed`.
      plan: the result of `plan` for these leaves.
      leaves: see `plan`.
    """
    arrays = orbax_arrays.leaves_of(data, plan.needed)
    return [
        _made(origin, [arrays[place] for place in of_leaf], like)
        for (_, like), origin, of_leaf in zip(leaves, plan.origins, plan.places, strict=True)
    ]


def _of_lora(origin: Origin, stored: Mapping[str, list[Any]], leaf: Sequence[Any]) -> Origin:
    """Upcasts LoRA matrices to float32, since earlier releases trained them in half precision."""
    name, _, dtype = leaf
    known = [stored[source][1] for source in origin.sources if source in stored]
    if "['lora']" in name and dtype == "float32" and known in (["bfloat16"], ["float16"]):
        return origin._replace(compute=lambda x: x.astype(jnp.float32))
    return origin


def _of_flat_shards(
    origin: Origin, stored: Mapping[str, list[Any]], leaf: Sequence[Any], shapes: Mapping[str, Any]
) -> Origin:
    """Reshards the optimizer state of `jd.sharded_all_reduce`, which earlier releases stored flat."""
    name, (*cut,), _ = leaf
    flat = [stored[source][0] for source in origin.sources if source in stored]
    if origin.compute or len(cut) < 3 or [len(shape) for shape in flat] != [2]:
        return origin
    ends = {x.partition(".params")[2]: x for x in shapes if re.match(r"shared\b.*\.params", x)}
    end = max((end for end in ends if name.endswith(end)), key=len, default=None)
    whole = [] if end is None else shapes[ends[end]]
    along = [
        axis for axis, sizes in enumerate(zip(whole, cut[1:], strict=False)) if len({*sizes}) > 1
    ]
    if len(whole) != len(cut) - 1 or len(along) > 1 or math.prod(whole) != math.prod(cut):
        return origin
    return origin._replace(compute=partial(_along_an_axis, whole, sum(along)))


def _along_an_axis(whole: Sequence[int], axis: int, flat: jax.Array) -> jax.Array:
    """Converts flat shards `[workers, n]` of an array to shards along one of its axes, `[workers, ...]`."""
    array = flat.reshape(-1)[: math.prod(whole)].reshape(whole)
    return jnp.stack(jnp.split(array, len(flat), axis))


def _check(
    step: int,
    saved: list[Any],
    wanted: list[Any],
    origins: Sequence[Origin],
    *,
    partial: bool,
) -> None:
    """Rejects a step that lacks a needed leaf, has an unused leaf, or has other shapes."""
    stored = {name: what for name, *what in saved}
    used = {name for origin in origins for name in origin.sources}
    used |= stored.keys() & migrations.LOSS_SCALE
    if used - stored.keys() if partial else used != stored.keys():
        checks.check_fits(step, saved, wanted)
        raise Refused(f"step {step}: {sorted(used ^ stored.keys())[:3]} would be lost")
    moved = [
        ([name, *stored[origin.sources[0]]], [name, *what])
        for (name, *what), origin in zip(wanted, origins, strict=True)
        if origin.sources and origin.compute is None
    ]
    checks.check_fits(step, [has for has, _ in moved], [wants for _, wants in moved])


def _sharded_like(shape: Sequence[int], dtype: str, like: Any) -> jax.ShapeDtypeStruct:
    """Describes a stored source of `like`, with the sharding of `like` on all axes of equal size."""
    sharding = orbax_arrays.sharding_of(like)
    if isinstance(sharding, NamedSharding):
        axes = zip(shape, like.shape, [*sharding.spec, *[None] * len(like.shape)], strict=False)
        spec = PartitionSpec(*(axis if size == other else None for size, other, axis in axes))
        sharding = NamedSharding(sharding.mesh, spec)
    return jax.ShapeDtypeStruct(tuple(shape), jnp.dtype(dtype), sharding=sharding)


def _made(origin: Origin, arrays: Sequence[jax.Array], like: Any) -> jax.Array:
    if arrays and origin.compute is None:
        return arrays[0]
    make = origin.compute or (lambda: jnp.zeros(like.shape, like.dtype))
    return jax.jit(make, out_shardings=orbax_arrays.sharding_of(like))(*arrays)
