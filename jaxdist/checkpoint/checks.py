"""Checks of a state before it is saved, and of a checkpoint before its arrays are read."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.errors import NotFinite, Refused
from jaxdist.processes.global_arrays import whole_array
from jaxdist.storage import manifest


def check_values(leaves: list[tuple[str, Any]]) -> None:
    """Rejects leaves that are not JAX arrays or contain NaN."""
    for name, x in leaves:
        if not isinstance(x, jax.Array):
            raise Refused(
                f"{name} is a {type(x).__name__}, not a JAX array; write jnp.asarray(...)"
            )
        if x.is_deleted():
            raise Refused(
                f"{name} is deleted: trainer.step donates the state that it is given; save the state that "
                "trainer.step returned"
            )

    # Infinity is allowed, because some optax optimizers start their best loss so far with it.
    floats = [(name, x) for name, x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]
    results = [_has_nan(arrays) for arrays in _group_by_devices(x for _, x in floats)]
    if any(map(bool, results)):
        names = [f"{name}{_whose(name, x)}" for name, x in floats if _has_nan([x])]
        raise NotFinite(f"the state contains NaN and is not saved: {', '.join(names)}")


def _group_by_devices(arrays: Iterable[jax.Array]) -> list[list[jax.Array]]:
    """Groups the arrays that one program can take. The state of a trainer is a single group."""
    groups: dict[Any, list[jax.Array]] = {}
    for x in arrays:
        groups.setdefault(getattr(x.sharding, "mesh", x.sharding), []).append(x)
    return [*groups.values()]


@jax.jit
def _has_nan(arrays: list[jax.Array]) -> jax.Array:
    """Checks arrays for NaN in one fused program, which allocates no mask of an array's size."""
    return jnp.stack([jnp.isnan(x).any() for x in arrays]).any()


def _whose(name: str, x: jax.Array) -> str:
    """Names the first worker with NaN for a message, if the leaf belongs to `State.local`."""
    if not name.startswith("local") or not x.ndim:
        return ""
    rows = jnp.isnan(x).reshape(len(x), -1).any(1)
    return f" of worker {np.flatnonzero(whole_array(rows))[0]}"


def checked_extra(extra: dict[str, Any] | None) -> dict[str, Any]:
    """The dict to store with a state; rejects values that JSON would change."""
    extra = {} if extra is None else extra
    try:
        same = json.loads(json.dumps(extra, allow_nan=False)) == extra
    except (TypeError, ValueError) as error:
        raise Refused(
            f"extra cannot be written as JSON: {manifest.error_summary(error)}"
        ) from error
    if not same or not isinstance(extra, dict):
        raise Refused("extra must be a dict that JSON does not change: str keys, no tuples")
    return extra


def read_about(path: Path) -> dict[str, Any]:
    """Reads the metadata of a step: its `extra`, and the signature of its leaves."""
    about = manifest.read_json(path / "about" / "metadata")
    leaves, extra = about.get("leaves"), about.get("extra")
    described = isinstance(leaves, list) and all(
        isinstance(x, list) and len(x) == 3 for x in leaves
    )
    if not described or not isinstance(extra, dict):
        raise Refused("about/metadata lacks leaves or extra")
    return about


def check_fits(step: int, saved: list[Any], wanted: list[Any]) -> None:
    """Rejects a step whose tree, shapes or dtypes differ from the expected ones; names the leaves."""
    names = [[str(leaf[0]) for leaf in leaves] for leaves in (saved, wanted)]
    if names[0] != names[1]:
        lost, more = sorted({*names[1]} - {*names[0]}), sorted({*names[0]} - {*names[1]})
        raise Refused(
            f"step {step} has another tree (missing: {lost[:3]}, unexpected: {more[:3]}): restore it with "
            "the algorithm, the optax optimizer and the model that it was saved with, or use a new folder"
        )
    for (name, *has), (_, *wants) in zip(saved, wanted, strict=True):
        for what, a, b in zip(("shape", "dtype"), has, wants, strict=True):
            if a != b:
                raise Refused(f"step {step}: {name} has {what} {a}, expected {b}")
