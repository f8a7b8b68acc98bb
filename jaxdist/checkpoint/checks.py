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
from jaxdist.utils.per_array import summarize_each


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
    float_leaves = [(name, x) for name, x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]
    results = [_has_nan(arrays) for arrays in _group_by_devices(x for _, x in float_leaves)]
    if any(map(bool, results)):
        names = [
            f"{name}{_describe_first_worker(name, x)}" for name, x in float_leaves if _has_nan([x])
        ]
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
    device = jax.memory.Space.Device
    on_devices = [
        x if jax.typeof(x).memory_space is device else jax.device_put(x, device) for x in arrays
    ]
    return summarize_each(lambda x: jnp.isnan(x).any(), on_devices).any()


def _describe_first_worker(name: str, x: jax.Array) -> str:
    """Names the first worker with NaN for a message, if the leaf belongs to `State.local`."""
    if not name.startswith("local") or not x.ndim:
        return ""
    rows = jnp.isnan(x).reshape(len(x), -1).any(1)
    return f" of worker {np.flatnonzero(whole_array(rows))[0]}"


def check_extra(extra: dict[str, Any] | None) -> dict[str, Any]:
    """The dict to store with a state; rejects values that JSON would change."""
    if extra is None:
        return {}
    try:
        survives_json = json.loads(json.dumps(extra, allow_nan=False)) == extra
    except (TypeError, ValueError) as error:
        raise Refused(
            f"extra cannot be written as JSON: {manifest.summarize_error(error)}"
        ) from error
    if not survives_json or not isinstance(extra, dict):
        raise Refused("extra must be a dict that JSON does not change: str keys, no tuples")
    return extra


def read_metadata(path: Path) -> dict[str, Any]:
    """Reads the metadata of a step: its `extra`, and the signature of its leaves."""
    metadata = manifest.read_json(path / "about" / "metadata")
    leaves = metadata.get("leaves")
    extra = metadata.get("extra")
    has_signature = isinstance(leaves, list) and all(
        isinstance(x, list) and len(x) == 3 for x in leaves
    )
    if not has_signature or not isinstance(extra, dict):
        raise Refused("about/metadata lacks leaves or extra")
    return metadata


def check_fits(step: int, saved: list[Any], expected: list[Any]) -> None:
    """Rejects a step whose tree, shapes or dtypes differ from the expected ones; names the leaves."""
    _check_workers(step, saved, expected)
    saved_names = [str(leaf[0]) for leaf in saved]
    expected_names = [str(leaf[0]) for leaf in expected]
    if saved_names != expected_names:
        missing = sorted(set(expected_names) - set(saved_names))
        unexpected = sorted(set(saved_names) - set(expected_names))
        raise Refused(
            f"step {step} has another tree (missing: {missing[:3]}, unexpected: {unexpected[:3]}): "
            "restore it with the algorithm, the optax optimizer and the model that it was saved with, "
            "or use a new folder"
        )

    for saved_leaf, expected_leaf in zip(saved, expected, strict=True):
        name, shape, dtype = saved_leaf
        _, expected_shape, expected_dtype = expected_leaf
        if shape != expected_shape:
            raise Refused(f"step {step}: {name} has shape {shape}, expected {expected_shape}")
        if dtype != expected_dtype:
            raise Refused(f"step {step}: {name} has dtype {dtype}, expected {expected_dtype}")


def _check_workers(step: int, saved: list[Any], expected: list[Any]) -> None:
    saved_workers = _count_workers(saved)
    workers = _count_workers(expected)
    if saved_workers and workers and saved_workers != workers:
        raise Refused(
            f"step {step} has the state of {saved_workers} workers, expected {workers}: restore it for a "
            f"trainer made with workers={saved_workers}, which fits any devices, and continue with that "
            f"one, or convert the state with jd.resize(state, that_trainer, trainer)"
        )


def _count_workers(leaves: list[Any]) -> int | None:
    """The length that all leaves of `State.local` have; None if there is no such length."""
    lengths = {shape[0] if shape else None for name, shape, _ in leaves if name.startswith("local")}
    return lengths.pop() if len(lengths) == 1 else None
