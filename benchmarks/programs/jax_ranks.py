"""Processes of JAX that take their turns together: the first answers the benchmark."""

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils
from namespace import enter
from protocol import asked, serve

RANK, ADDRESS = "BENCHMARK_RANK", "BENCHMARK_ADDRESS"


def join() -> None:
    """Starts a process for each further worker, and joins them all; call it before any other use of JAX."""
    ranks = asked()[0].workers
    host = enter(int(os.environ.get(RANK, 0)))
    if RANK not in os.environ:
        with socket.create_server((host, 0)) as free:
            os.environ[ADDRESS] = f"{host}:{free.getsockname()[1]}"
        for rank in range(1, ranks):
            environment = {**os.environ, RANK: str(rank)}
            command = [sys.executable, *sys.argv]
            subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL)
        os.environ[RANK] = "0"
    address = os.environ[ADDRESS]
    # The ranks call a program from different lines; see `jaxdist.execution.execute`.
    jax.config.update("jax_traceback_in_locations_limit", 0)
    jax.distributed.initialize(
        address, ranks, int(os.environ[RANK]), coordinator_bind_address=address
    )


def mapped(x: np.ndarray) -> np.ndarray:
    """The same array in a memory-mapped file, so that JAX computes on it where it is, as PyTorch does."""
    with tempfile.TemporaryFile() as file:
        x.tofile(file)
        return np.memmap(file, x.dtype, "r", shape=x.shape)


def run(turn: Callable[[], Any], loss: Callable[[], Any]) -> None:
    """Serves in the first process, and does the same turns at the same time in the others.

    Args:
      turn: the steps of a round.
      loss: the loss of the parameters on the first batch of all workers.
    """
    turns = turn, loss, None

    def together(number: int) -> Any:
        chosen = turns[int(multihost_utils.broadcast_one_to_all(np.int32(number)))]
        if chosen is None:
            jax.distributed.shutdown()
            raise SystemExit
        return chosen()

    if jax.process_index():
        while True:
            together(0)
    serve(lambda: together(0), lambda: together(1))
    together(2)
