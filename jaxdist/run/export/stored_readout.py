"""Computes the parameters of a model from a checkpoint, with the readout that the run has stored."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
from jax.sharding import make_single_device_sharding

from jaxdist.checkpoint.reading import Reader, read_arrays
from jaxdist.errors import Refused
from jaxdist.processes import coordinator
from jaxdist.processes.global_arrays import host_device
from jaxdist.run.export import expired_readout, readout_ir
from jaxdist.run.export.portable_programs import is_readable, load_program
from jaxdist.run.state import saved_state
from jaxdist.run.state.saved_state import CHECKPOINTS, FROZEN
from jaxdist.utils.keys import dtype_named, is_key

# A program of `jax.export`, or the operations of `readout_ir`.
StoredReadout = bytes | dict[str, Any]
# The name, the shape and the dtype of each of some arrays of a state.
Signature = Sequence[Sequence[Any]]

# The path of the frozen arrays in a state.
FROZEN_PREFIX = "shared.frozen"


def read_params(
    root: Path,
    wanted: Signature,
    readout: StoredReadout,
    step: int | None,
    checkpoint_format: int,
    indices: Sequence[Any] = (),
) -> tuple[list[Any], int]:
    """Restores the parameters of a run from a checkpoint, and returns them with its step.

    Args:
      root: the run's folder.
      wanted: the arrays of a state that the readout needs.
      readout: computes the parameters from these arrays.
      step: the step of the checkpoint.
      checkpoint_format: the format of checkpoints (`manifest.FORMAT`) in which the arrays have these names.
      indices: further arguments of `readout`, which it also returns last.
    """
    arrays, saved_step = read_state(root, wanted, step, checkpoint_format)
    results = list(load_readout(readout)(*arrays.values(), *indices))
    return results[: len(results) - len(indices)], saved_step


def load_readout(stored: StoredReadout) -> Callable[..., Any]:
    """The function of a stored readout, which takes arrays and returns a list of arrays."""
    if not isinstance(stored, bytes):
        return lambda *arrays: readout_ir.run_operations(stored, arrays)
    if is_readable(stored):
        return load_program(stored).call
    return lambda *arrays: load_program(expired_readout.renew_program(stored, arrays)).call(*arrays)


@coordinator.alone()
def read_state(
    root: Path,
    wanted: Signature,
    step: int | None,
    checkpoint_format: int,
    reader: Reader | None = None,
) -> tuple[dict[str, Any], int]:
    """Some arrays of a run's state by name, and their step; see `read_params` and `read_arrays`."""
    cpu = make_single_device_sharding(host_device())
    shapes = {
        name: jax.ShapeDtypeStruct(tuple(shape), dtype_named(dtype), sharding=cpu)
        for name, shape, dtype in wanted
    }
    # Frozen arrays are stored once for all checkpoints.
    frozen = {name: x for name, x in shapes.items() if name.startswith(FROZEN_PREFIX)}
    changing = {name: x for name, x in shapes.items() if name not in frozen}

    targets = list(changing.items())
    restored = read_arrays(
        root / CHECKPOINTS, targets, step=step, partial=checkpoint_format, reader=reader
    )
    if restored is None:
        raise Refused(f"{root} has no checkpoint yet; run jaxdist train first")
    arrays = dict(zip(changing, restored.state, strict=True))

    if frozen:
        targets = [(name.removeprefix(FROZEN_PREFIX).lstrip("."), x) for name, x in frozen.items()]
        number = saved_state.find_frozen_step(root, restored.step)
        stored = read_arrays(
            root / FROZEN, targets, step=number, partial=checkpoint_format, reader=reader
        )
        if stored is None:
            raise Refused(f"{root / FROZEN} is gone, which holds parameters of this run")
        arrays |= dict(zip(frozen, stored.state, strict=True))

    arrays = {name: jax.random.key_data(x) if is_key(x) else x for name, x in arrays.items()}
    return {name: arrays[name] for name in shapes}, restored.step
