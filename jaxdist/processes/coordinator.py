"""Connects the processes of a job, and exchanges values between them through JAX's coordinator.

The coordinator's key-value store and barriers work on the host, before JAX has initialized its devices, and
have time limits. The coordinator's client is private in JAX; `jaxdist.utils.compat` finds it.
"""

import contextlib
import functools
import json
import os
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

import jax

from jaxdist.errors import Refused
from jaxdist.processes.lifecycle import environment, exits, protocol, tcp_table
from jaxdist.utils import compat, error_texts, linux, patches
from jaxdist.utils.host_cores import LOOPBACK

TIMEOUT_SECONDS = 600.0  # The default time to wait for other processes.
START_SECONDS = 300  # The default time in which all processes must connect.
HINT_SECONDS = 30  # A process that has waited this long prints how to start the others.
SHUTDOWN_SECONDS = 60
# JAX's timeout is longer than ours, because JAX aborts without saying which processes are missing.
JAX_MARGIN_SECONDS = 60
# The others wait longer than process 0, which publishes a gathered list only after its own timeout.
GATHER_MARGIN_SECONDS = 30
POLL_SECONDS = 0.02
START_HINT = "start the same command once for each process (on TPU VMs: --worker=all)"
VARIABLES = "JAX_COORDINATOR_ADDRESS, JAX_NUM_PROCESSES and JAX_PROCESS_ID"
UNREAD_JOB = (
    "JAX could not read the Job of this pod from Kubernetes: {}; {}allow its service account to read pods, "
    f"jobs and services, or set {VARIABLES} as in the manifest that jaxdist launch --on gke-jobset "
    "--dry-run prints; a pod that trains alone needs JAX_NUM_PROCESSES=1"
)
INITIALIZE_FIRST = (
    "write jd.processes.initialize() before the script makes its first array or asks for devices"
)
# The counts are the same in all processes, because they use the names in the same order.
_name_counts: Counter[str] = Counter()
_alone: ContextVar[bool] = ContextVar("alone", default=False)
_connecting = threading.Event()


def join() -> bool:
    """Connects the processes of a job with `jax.distributed.initialize`; a single process returns at once.

    Call it before any other function of JAX. JAX detects TPU slices and SLURM, Open MPI and Kubernetes jobs.
    Elsewhere set `JAX_COORDINATOR_ADDRESS`, `JAX_NUM_PROCESSES` and `JAX_PROCESS_ID`; under any MPI the
    address is enough. `JAX_NUM_PROCESSES=1` without an address turns the detection off.

    A process that is alone on its host uses all visible GPUs. With a coordinator on the loopback address,
    all processes listen only there. JAX reads the files for mutual TLS from `JAX_MTLS_CERT_FILE`,
    `JAX_MTLS_KEY_FILE` and `JAX_MTLS_CA_FILE`.

    If some processes do not connect within `JAXDIST_START_SECONDS` (default 300), the process prints how many
    have connected and exits. JAX would abort it instead.

    Returns:
      Whether there are other processes.

    Raises:
      Refused: one of these variables is missing or not a number, the coordinator's port is in use, or JAX
        cannot read the Indexed Job of a pod.
    """
    address = os.environ.get(protocol.COORDINATOR_ADDRESS, "")
    process_count, rank = environment.read_size_and_rank()
    if process_count == 1 and not address:
        return False  # JAX would still look for the other hosts of a TPU slice.
    if environment.is_only_tpu_host():
        return False  # On Kaggle, JAX would wait for a host with the name "local".

    seconds = environment.read_integer(protocol.START_TIMEOUT) or START_SECONDS
    is_loopback = address.startswith(LOOPBACK)
    if is_loopback:
        _keep_collectives_on_loopback()
    if rank == 0 and is_loopback:
        _check_port_is_free(address)

    try:
        with _exit_on_timeout(seconds), environment.limit_kubernetes_detection():
            if rank and is_loopback:
                _wait_for_listener(address)
            jax.distributed.initialize(
                # JAX itself reads the address from the environment, but not these two.
                num_processes=process_count,
                process_id=rank,
                local_device_ids=environment.choose_local_devices(),
                coordinator_bind_address=address if is_loopback else None,
                initialization_timeout=seconds + JAX_MARGIN_SECONDS,
                shutdown_timeout_seconds=SHUTDOWN_SECONDS,
            )
    except Exception as error:
        if error_texts.search(error_texts.ALREADY_INITIALIZED, error):
            return False  # This process has used JAX already, and so runs alone.
        if error_texts.search(error_texts.NO_CLUSTER, error):
            _check_no_cluster_expected()
            return False

        message = " ".join(str(error).split())
        if address and error_texts.search(error_texts.INCOMPLETE_CLUSTER, error):
            raise Refused(f"{message.rstrip('.')}: set all of {VARIABLES}") from None
        # JAX stores the address once it has read a pod's Job.
        if environment.is_in_indexed_job() and not _get_address():
            raise Refused(UNREAD_JOB.format(message[:200], "")) from error
        raise

    # jax.process_count() would initialize the devices of all processes together, and hang if counts differ.
    _, process_count = _get_job_rank_and_size()
    return process_count > 1


def _keep_collectives_on_loopback() -> None:
    """Gloo and NCCL would listen on the network address of the host, without any authentication."""
    if linux.IS_LINUX:
        os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
    module = compat.gloo_module()
    if module is not None:
        patches.keep_until_exit(patches.replaced(module, "make_gloo_tcp_collectives", _on_loopback))


def _on_loopback(make: Callable[..., Any]) -> Callable[..., Any]:
    return functools.partial(make, hostname="127.0.0.1")


def _check_no_cluster_expected() -> None:
    """Rejects a process that is one of several by its environment, after JAX has found no cluster."""
    message = environment.explain_missing_address()
    if message:
        raise Refused(message) from None
    if environment.is_in_indexed_job():
        message = UNREAD_JOB.format(
            "the package kubernetes is missing", "pip install kubernetes and "
        )
        raise Refused(message) from None


def is_connected() -> bool:
    """Whether this process has a coordinator, by `join` or by `jax.distributed.initialize`."""
    return jax.distributed.is_initialized()


def check_connected(caller: str) -> None:
    """Rejects work on shared files if JAX sees several processes, but they have no coordinator.

    That is the case on a TPU slice, whose runtime finds the other hosts by itself. Steps work there without a
    coordinator, but every process would take itself for the first, and write the same files.

    Raises:
      Refused: the message names `jd.processes.initialize`.
    """
    if not is_connected() and not is_alone() and jax.process_count() > 1:
        raise Refused(
            f"JAX sees {jax.process_count()} hosts, and {caller} needs them to be connected: "
            f"{INITIALIZE_FIRST}"
        )


def get_client() -> Any:
    """The coordinator's client.

    Raises:
      RuntimeError: this process is not connected to others.
      Refused: neither JAX nor Orbax has the client where jaxdist looks for it.
    """
    if not is_connected():
        raise RuntimeError("there is no coordinator: coordinator.join() found no other processes")

    state = compat.distributed_state()
    if state:
        return state.client
    orbax_getter = compat.orbax_client_getter()
    if orbax_getter:
        return orbax_getter()
    raise Refused(
        f"jaxdist cannot find the coordinator of several processes in JAX {jax.__version__}; run a single "
        "process, upgrade jaxdist, or install the versions in its constraints.txt"
    )


def rank_and_size() -> tuple[int, int]:
    """Returns (rank, process count) without initializing devices."""
    if not is_connected() or is_alone():
        return 0, 1
    return _get_job_rank_and_size()


def is_first() -> bool:
    """Whether this is the process that prints, and writes what all processes have in common.

    On a TPU slice the runtime numbers the processes itself, so `jax.process_index()` may be 0 in a different
    process.
    """
    return rank_and_size()[0] == 0


def _get_job_rank_and_size() -> tuple[int, int]:
    """Returns (rank, process count) as they were passed to the coordinator."""
    state = compat.distributed_state()
    if state:
        return state.process_id, state.num_processes

    rank, process_count = environment.expected_rank_and_size()
    if process_count > 1 or _connecting.is_set():
        return rank, process_count
    # Only JAX knows the numbers, as on a TPU slice. Its public functions initialize the devices.
    return jax.process_index(), jax.process_count()


def _get_address() -> str:
    """The address of the coordinator; empty if there is none or it is unknown."""
    state = compat.distributed_state()
    if state:
        return state.coordinator_address or ""
    return os.environ.get(protocol.COORDINATOR_ADDRESS, "")


@contextlib.contextmanager
def alone() -> Iterator[None]:
    """A context for work that one process does without the others. Nothing in it waits for them."""
    token = _alone.set(True)
    try:
        yield
    finally:
        _alone.reset(token)


def is_alone() -> bool:
    """Whether this is called in the context `alone`."""
    return _alone.get()


def expected_rank_and_size() -> tuple[int, int]:
    """Like `rank_and_size`, but before `join` the values are taken from environment variables."""
    if is_connected():
        return rank_and_size()
    return environment.expected_rank_and_size()


def is_on_one_host() -> bool:
    """Whether all processes are known to be on this host, because the coordinator is on loopback.

    >>> is_on_one_host()
    False
    """
    return _get_address().startswith(LOOPBACK)


def describe_connections() -> str:
    """Describes which processes have connected, from the TCP connections of this host; empty if unknown."""
    rank, process_count = rank_and_size()
    _, _, port = _get_address().rpartition(":")
    if process_count == 1 or not port.isdecimal():
        return ""
    if rank == 0:
        peers = tcp_table.list_peers(int(port))
        addresses = ", ".join(sorted(peers)) or "none"
        return f"{len(peers)} of {process_count} processes connected ({addresses})"
    if tcp_table.is_connected_to(int(port)):
        return "connected to process 0, which waits for others"
    return f"process 0 does not answer at {_get_address()}"


@contextlib.contextmanager
def _exit_on_timeout(seconds: int) -> Iterator[None]:
    """Ends the process if the block takes longer; before that, prints how to start the other processes."""
    start_time = time.monotonic()
    done = threading.Event()

    def wait_then_exit() -> None:
        for limit in sorted({min(HINT_SECONDS, seconds), seconds}):
            if done.wait(start_time + limit - time.monotonic()):
                return
            rank, _ = rank_and_size()
            progress = describe_connections() or "no process connected"
            print(
                f"[process {rank}] {progress} in {limit} s: {START_HINT}",
                file=sys.stderr,
                flush=True,
            )

        # If a supervisor or scheduler restarts the job, the missing process may connect next time.
        if exits.is_supervised() or exits.has_scheduler():
            os._exit(protocol.RESTART)
        os._exit(protocol.REFUSAL)

    thread = threading.Thread(target=wait_then_exit, name="joining", daemon=True)
    _connecting.set()
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        _connecting.clear()


def make_unique_key(name: str) -> str:
    """A unique key for the coordinator; all processes must ask for the same names in the same order."""
    _name_counts[name] += 1
    return f"jaxdist/{name}/{_name_counts[name]}"


def all_gather_json(name: str, value: Any, *, seconds: float = TIMEOUT_SECONDS) -> list[Any]:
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
    rank, process_count = rank_and_size()
    if process_count == 1:
        return [value]

    key = make_unique_key(name)
    store = get_client()
    if rank != 0:
        store.key_value_set(f"{key}/{rank}", json.dumps(value))
        milliseconds = int(1000 * (seconds + GATHER_MARGIN_SECONDS))
        return json.loads(store.blocking_key_value_get(f"{key}/all", milliseconds))

    deadline = time.monotonic() + seconds
    values = [value]
    for sender in range(1, process_count):
        values.append(_receive_json(f"{key}/{sender}", deadline))
    store.key_value_set(f"{key}/all", json.dumps(values))
    return values


def broadcast_json(name: str, value: Any, *, seconds: float = TIMEOUT_SECONDS) -> Any:
    """Returns the JSON value of process 0 in every process. The other processes' values are ignored.

    Args:
      name: see `all_gather_json`.
      value: the value of this process.
      seconds: time to wait.
    """
    rank, process_count = rank_and_size()
    if process_count == 1:
        return value

    key = make_unique_key(name)
    store = get_client()
    if rank != 0:
        return json.loads(store.blocking_key_value_get(key, int(1000 * seconds)))
    store.key_value_set(key, json.dumps(value))
    return value


def barrier(name: str, step: int, *, seconds: float = TIMEOUT_SECONDS) -> None:
    """Waits until every process has called `barrier` with this name and step.

    Raises:
      RuntimeError: raised by JAX if a process is missing after `seconds`.
    """
    if rank_and_size()[1] > 1:
        get_client().wait_at_barrier(make_unique_key(f"{name} step {step}"), int(1000 * seconds))


def _receive_json(key: str, deadline: float) -> object:
    """Waits for the value of a key. Returns None if it is not set by the deadline."""
    seconds_left = max(deadline - time.monotonic(), 0.001)
    try:
        return json.loads(get_client().blocking_key_value_get(key, int(1000 * seconds_left) + 1))
    except RuntimeError as error:
        if not error_texts.search(error_texts.TIMEOUT, error):
            raise
        return None


def _wait_for_listener(address: str) -> None:
    """Polls until the local coordinator listens, because gRPC would retry only after a second."""
    host, _, port = address.rpartition(":")
    while True:
        with contextlib.suppress(OSError):
            socket.create_connection((host.strip("[]"), int(port))).close()
            return
        time.sleep(POLL_SECONDS)


def _check_port_is_free(address: str) -> None:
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
