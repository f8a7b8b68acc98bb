"""Exchanges small JSON values between all processes: through the coordinator, or else through the devices.

The hosts of a TPU slice can run programs together without a coordinator.
"""

import json
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from jaxdist.processes import coordinator
from jaxdist.utils.any_mesh import under_any_mesh

# Process 0 may prepare data first, and the program that follows would wait for it too.
WAIT_SECONDS = 86_400.0
# Longer messages are padded to a power of two, since each length compiles a program.
LEAST_BYTES = 4096


def rank_and_size() -> tuple[int, int]:
    """The number of this process in an exchange, and how many take part."""
    if coordinator.is_connected() or coordinator.is_alone():
        return coordinator.rank_and_size()
    return jax.process_index(), jax.process_count()


def broadcast(name: str, value: Any) -> Any:
    """The value of process 0. All processes must make the same calls in the same order."""
    if coordinator.is_connected():
        return coordinator.broadcast_json(name, value, seconds=WAIT_SECONDS)
    return _decode(_send(multihost_utils.broadcast_one_to_all, value))


def gather(name: str, value: Any) -> list[Any]:
    """The values of all processes, in their order."""
    if coordinator.is_connected():
        return coordinator.all_gather_json(name, value, seconds=WAIT_SECONDS)
    return [*map(_decode, _send(multihost_utils.process_allgather, value))]


@under_any_mesh
def _send(collective: Any, value: Any) -> np.ndarray:
    text = json.dumps(value).encode()
    with jax.transfer_guard("allow"):
        longest = int(multihost_utils.process_allgather(np.int32(len(text))).max())
        padded = text.ljust(max(LEAST_BYTES, 1 << longest.bit_length()))
        return np.asarray(collective(np.frombuffer(padded, np.uint8)), np.uint8)


def _decode(row: np.ndarray) -> Any:
    return json.loads(row.tobytes())
