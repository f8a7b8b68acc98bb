"""Unpacks the model of a run into temporary files, so that an export never holds it in memory.

A compressed chunk of a checkpoint spans many layers. Reading it once for each of them would take many times
as long as unpacking it once.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.checkpoint import stored_chunks
from jaxdist.errors import Refused
from jaxdist.processes.global_arrays import host_device
from jaxdist.run.export import loading, model_files, stored_readout
from jaxdist.run.export.exported_model import Model
from jaxdist.run.export.stored_readout import FROZEN_PREFIX, Signature, StoredReadout
from jaxdist.run.state import saved_state
from jaxdist.storage import mapped_arrays


def unpack_model(root: Path, step: int | None, *, scratch: Path | None, without: str = "") -> Model:
    """Like `jd.load_model` of a run, with large arrays in memory-mapped files.

    Args:
      root: the run's folder.
      step: the step of the checkpoint.
      scratch: a folder on the disk that gets the files. None means the system's temporary folder.
      without: the name of a frozen parameter subtree that is neither read nor returned.
    """
    names = model_files.read_about(saved_state.find_model_folder(root, step))["parameters"]
    kept = [i for i, name in enumerate(names) if name[:1] != [without]]
    skipped_prefix = f"{FROZEN_PREFIX}[{without!r}]"

    def read_params(
        root: Path,
        wanted: Signature,
        readout: StoredReadout,
        step: int | None,
        checkpoint_format: int,
    ) -> tuple[list[Any], int]:
        needed = [entry for entry in wanted if not entry[0].startswith(skipped_prefix)]
        reader = partial(_unpack_arrays, scratch)
        arrays, saved_step = stored_readout.read_state(
            root, needed, step, checkpoint_format, reader
        )

        function = stored_readout.load_readout(readout)
        results = None if isinstance(readout, bytes) else readout["results"]
        params = []
        for i in kept:
            # A result that is an argument of the readout is stored as it is.
            if results and results[i] in range(len(wanted)):
                name, _, _ = wanted[results[i]]
                params.append(arrays[name])
            else:
                params.append(_compute_result(function, wanted, arrays, scratch, i))
        return params, saved_step

    model = loading.read_model(root, step, None, read_params)
    return replace(model, names=[names[i] for i in kept])


def _unpack_arrays(
    scratch: Path | None, root: Path, step: int, targets: Mapping[str, jax.ShapeDtypeStruct]
) -> dict[str, np.ndarray]:
    """Reads arrays of a verified checkpoint one chunk at a time."""
    arrays = {}
    for name, stored in stored_chunks.open_arrays(root, step, targets):
        target = targets[name]
        if (stored.shape, stored.dtype.name) != (target.shape, target.dtype.name):
            raise Refused(
                f"array {name} is stored as {stored.dtype.name}{[*stored.shape]}: expected "
                f"{target.dtype}{[*target.shape]}"
            )
        arrays[name] = mapped_arrays.make_temporary(scratch, target.shape, target.dtype)
        for box in stored_chunks.list_chunk_slices(stored):
            mapped_arrays.copy(stored[box].read().result(), arrays[name][*box, ...])
    return arrays


def _compute_result(
    readout: Callable[..., Sequence[Any]],
    wanted: Signature,
    arrays: Mapping[str, Any],
    scratch: Path | None,
    index: int,
) -> np.ndarray:
    """One result of a readout, such as a mean over workers. XLA touches only the files that it needs."""

    @jax.jit
    def select(available: Mapping[str, Any]) -> Any:
        data = [
            available[name] if name in available else jnp.zeros(*like) for name, *like in wanted
        ]
        return readout(*data)[index]

    value = np.asarray(select(jax.device_put(jax.tree.map(np.asarray, arrays), host_device())))
    for array in arrays.values():
        mapped_arrays.release(array)
    result = mapped_arrays.make_temporary(scratch, value.shape, value.dtype)
    mapped_arrays.copy(value, result)
    return result
