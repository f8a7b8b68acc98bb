"""Connects the processes of a job, and exchanges values between them through JAX's coordinator.

The coordinator's key-value store and barriers work on the host, before JAX has initialized its devices, and
have time limits. The coordinator's client is private in JAX; `jaxdist.utils.compat` finds it.
"""

import contextlib
import json
import os
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import jax

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import environment, exits, protocol, tcp_table
from jaxdist.utils import compat, error_texts
from jaxdist.utils.host_cores import LOOPBACK

SECONDS = 600.0  # default time to wait for other processes
START_SECONDS, CURE_SECONDS = 300, 30
LOOK_SECONDS = 0.02
CURE = "start the same command once for each process (on TPU VMs: --worker=all)"
VARIABLES = "JAX_COORDINATOR_ADDRESS, JAX_NUM_PROCESSES and JAX_PROCESS_ID"
UNREAD_JOB = (
    "JAX could not read the Job of this pod from Kubernetes: {}; {}allow its service account to read pods, "
    f"jobs and services, or set {VARIABLES} as in the manifest that jaxdist launch --on gke-jobset "
    "--dry-run prints; a pod that trains alone needs JAX_NUM_PROCESSES=1"
)
INITIALIZE_FIRST = (
    "write jd.processes.initialize() before the script makes its first array or asks for devices"
)
# Number of uses of each name. It is the same in all processes, because they use names in the same order.
_used: Counter[str] = Counter()
_alone: ContextVar[bool] = ContextVar("alone", default=False)
_connecting = threading.Event()


def join() -> bool:
    """Connects the processes of a job with `jax.distributed.initialize`; a single process returns at once.

    Call it before any other function of JAX. JAX detects TPU slices and SLURM, Open MPI and Kubernetes jobs.
    Elsewhere set `JAX_COORDINATOR_ADDRESS`, `JAX_NUM_PROCESSES` and `JAX_PROCESS_ID`; under any MPI the
    address is enough. `JAX_NUM_PROCESSES=1` without an address turns the detection off.

    A process that is alone on its host uses all visible GPUs. A coordinator on the
    loopback address listens only there.

    If some processes do not connect within `JAXDIST_START_SECONDS` (default 300), the process prints how many
    have connected and exits. JAX would abort it instead.

    Returns:
      Whether there are other processes.

    Raises:
      Refused: one of these variables is missing or not a number, the coordinator's port is in use, or JAX
        cannot read the Indexed Job of a pod.
    """
    address = os.environ.get(protocol.COORDINATOR_ADDRESS, "")
    count, mine = environment.given()
    if count == 1 and not address:  # JAX would still look for the other hosts of a TPU slice.
        return False
    seconds = environment.number(protocol.START_TIMEOUT) or START_SECONDS
    if mine == 0 and address.startswith(LOOPBACK):
        _check_free(address)
    try:
        with _ending_after(seconds), environment.kubernetes_if_indexed():
            if mine and address.startswith(LOOPBACK):
                _await(address)
            jax.distributed.initialize(
                # JAX itself reads the address from the environment, but not these two.
                num_processes=count,
                process_id=mine,
                local_device_ids=environment.local_devices(),
                coordinator_bind_address=address if address.startswith(LOOPBACK) else None,
                # Longer than ours: JAX aborts the process without saying which processes are missing.
                initialization_timeout=seconds + 60,
                shutdown_timeout_seconds=60,
            )
    except Exception as error:
        text = " ".join(str(error).split())
        if error_texts.search(error_texts.ALREADY_INITIALIZED, error):
            return False  # this process has used JAX already, and so runs alone
        if error_texts.search(error_texts.NO_CLUSTER, error):
            if cure := environment.unjoined():
                raise Refused(cure) from None
            if environment.in_indexed_job():
                missing = "the package kubernetes is missing", "pip install kubernetes and "
                raise Refused(UNREAD_JOB.format(*missing)) from None
            return False  # there are no other processes
        if address and error_texts.search(error_texts.INCOMPLETE_CLUSTER, error):
            raise Refused(f"{text.rstrip('.')}: set all of {VARIABLES}") from None
        # JAX stores the address once it has read a pod's Job.
        if environment.in_indexed_job() and not _address():
            raise Refused(UNREAD_JOB.format(text[:200], "")) from error
        raise
    # jax.process_count() would initialize the devices of all processes together, and hang if counts differ.
    return _numbers()[1] > 1


def connected() -> bool:
    """Whether this process has a coordinator, by `join` or by `jax.distributed.initialize`."""
    return jax.distributed.is_initialized()


def check_connected(caller: str) -> None:
    """Rejects work on shared files if JAX sees several processes, but they have no coordinator.

    That is the case on a TPU slice, whose runtime finds the other hosts by itself. Steps work there without a
    coordinator, but every process would take itself for the first, and write the same files.

    Raises:
      Refused: the message names `jd.processes.initialize`.
    """
    if not connected() and not is_alone() and jax.process_count() > 1:
        raise Refused(
            f"JAX sees {jax.process_count()} hosts, and {caller} needs them to be connected: "
            f"{INITIALIZE_FIRST}"
        )


def client() -> Any:
    """The coordinator's client.

    Raises:
      RuntimeError: this process is not connected to others.
      Refused: neither JAX nor Orbax has the client where jaxdist looks for it.
    """
    if not connected():
        raise RuntimeError("there is no coordinator: coordinator.join() found no other processes")
    if state := compat.distributed_state():
        return state.client
    if get_client := compat.orbax_client_getter():
        return get_client()
    raise Refused(
        f"jaxdist cannot find the coordinator of several processes in JAX {jax.__version__}; run a single "
        "process, upgrade jaxdist, or install the versions in its constraints.txt"
    )


def rank_and_size() -> tuple[int, int]:
    """Returns (rank, process count) without initializing devices."""
    return _numbers() if connected() and not is_alone() else (0, 1)


def is_first() -> bool:
    """Whether this is the process that prints, and writes what all processes have in common.

    On a TPU slice the runtime numbers the processes itself, so `jax.process_index()` may be 0 in a different
    process.
    """
    return rank_and_size()[0] == 0


def _numbers() -> tuple[int, int]:
    """Returns (rank, process count) as they were passed to the coordinator."""
    if state := compat.distributed_state():
        return state.process_id, state.num_processes
    mine, count = environment.expected()
    if count > 1 or _connecting.is_set():
        return mine, count
    # Only JAX knows the numbers, as on a TPU slice. Its public functions initialize the devices.
    return jax.process_index(), jax.process_count()


def _address() -> str:
    """The address of the coordinator; empty if there is none or it is unknown."""
    if state := compat.distributed_state():
        return state.coordinator_address or ""
    return os.environ.get(protocol.COORDINATOR_ADDRESS, "")


@contextlib.contextmanager
def alone() -> Iterator[None]:
    """A context for work that one process does without the others. Nothing in it waits for them."""
    before = _alone.set(True)
    try:
        yield
    finally:
        _alone.reset(before)


def is_alone() -> bool:
    """Whether this is called in the context `alone`."""
    return _alone.get()


def expected() -> tuple[int, int]:
    """Like `rank_and_size`, but before `join` the values are taken from environment variables."""
    return rank_and_size() if connected() else environment.expected()


def on_one_host() -> bool:
    """Whether all processes are known to be on this host, because the coordinator is on loopback.

    >>> on_one_host()
    False
    """
    return _address().startswith(LOOPBACK)


def joining() -> str:
    """Describes which processes have connected, from the TCP connections of this host; empty if unknown."""
    mine, count = rank_and_size()
    _, _, port = _address().rpartition(":")
    if count == 1 or not port.isdecimal():
        return ""
    if mine == 0:
        connected = tcp_table.connected_peers(int(port))
        return f"{len(connected)} of {count} processes connected ({', '.join(sorted(connected)) or 'none'})"
    if tcp_table.reaches(int(port)):
        return "connected to process 0, which waits for others"
    return f"process 0 does not answer at {_address()}"


@contextlib.contextmanager
def _ending_after(seconds: int) -> Iterator[None]:
    """Ends the process if the block takes longer; before that, prints how to start the other processes."""
    begun = time.monotonic()
    over = threading.Event()

    def look() -> None:
        for limit in sorted({min(CURE_SECONDS, seconds), seconds}):
            if over.wait(begun + limit - time.monotonic()):
                return
            mine = rank_and_size()[0]
            came = joining() or "no process connected"
            print(f"[process {mine}] {came} in {limit} s: {CURE}", file=sys.stderr, flush=True)
        # If a supervisor or scheduler restarts the job, the missing process may connect next time.
        again = exits.supervised() or exits.restarted()
        os._exit(protocol.RESTART if again else protocol.REFUSAL)

    thread = threading.Thread(target=look, name="joining", daemon=True)
    _connecting.set()
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
        _connecting.clear()


def unique_key(name: str) -> str:
    """A unique key for the coordinator; all processes must ask for the same names in the same order."""
    _used[name] += 1
    return f"jaxdist/{name}/{_used[name]}"


def all_gather_json(name: str, value: Any, *, seconds: float = SECONDS) -> list[Any]:
    """Gathers one JSON value from every process, in every process.

    Process 0 gathers and publishes the values, so that all processes get the same list, even if they disagree
    on the number of processes.

    Args:
      name: name of the exchange; all processes must use the same names in the same order.
      value: the value of this process.
      seconds: time to wait.

    Returns:
      One value for each process, ordered by process; None for a process that did not answer in time.
    """
    mine, count = rank_and_size()
    if count == 1:
        return [value]
    key, store = unique_key(name), client()
    if mine:
        store.key_value_set(f"{key}/{mine}", json.dumps(value))
        return json.loads(store.blocking_key_value_get(f"{key}/all", int(1000 * (seconds + 30))))
    end = time.monotonic() + seconds
    values = [value, *[_answer(f"{key}/{i}", end) for i in range(1, count)]]
    store.key_value_set(f"{key}/all", json.dumps(values))
    return values


def broadcast_json(name: str, value: Any, *, seconds: float = SECONDS) -> Any:
    """Returns the JSON value of process 0 in every process. The other processes' values are ignored.

    Args:
      name: see `all_gather_json`.
      value: the value of this process.
      seconds: time to wait.
    """
    mine, count = rank_and_size()
    if count == 1:
        return value
    key, store = unique_key(name), client()
    if mine:
        return json.loads(store.blocking_key_value_get(key, int(1000 * seconds)))
    store.key_value_set(key, json.dumps(value))
    return value


def barrier(name: str, step: int, *, seconds: float = SECONDS) -> None:
    """Waits until every process has called `barrier` with this name and step.

    Raises:
      RuntimeError: raised by JAX if a process is missing after `seconds`.
    """
    if rank_and_size()[1] > 1:
        client().wait_at_barrier(unique_key(f"{name} step {step}"), int(1000 * seconds))


def _answer(key: str, end: float) -> Any:
    left = max(end - time.monotonic(), 0.001)
    try:
        return json.loads(client().blocking_key_value_get(key, int(1000 * left) + 1))
    except RuntimeError as error:
        if not error_texts.search(error_texts.TIMEOUT, error):
            raise
        return None


def _await(address: str) -> None:
    """Polls until the local coordinator listens, because gRPC would retry only after a second."""
    host, _, port = address.rpartition(":")
    while True:
        with contextlib.suppress(OSError):
            socket.create_connection((host.strip("[]"), int(port))).close()
            return
        time.sleep(LOOK_SECONDS)


def _check_free(address: str) -> None:
    host, _, port = address.rpartition(":")
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    try:
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host.strip("[]"), int(port)))
    except OSError as error:
        raise Refused(
            f"{protocol.COORDINATOR_ADDRESS}={address}: {error.strerror}: port {port} is not free; "
            "write another port"
        ) from None
    except ValueError:
        raise Refused(f"{protocol.COORDINATOR_ADDRESS}={address!r}: expected host:port") from None
