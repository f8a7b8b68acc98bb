"""Starts the worker processes of a PyTorch DataLoader so that they end with their parent, and only then."""

import copy
import multiprocessing
import os
import signal
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from jaxdist.utils import linux, start_method
from jaxdist.utils.job_signals import JOB_SIGNALS, block_job_signals

POLL_SECONDS = 0.05


def is_data_loader(loader: Any) -> bool:
    """Whether an object is a `torch.utils.data.DataLoader`; PyTorch is not imported for this."""
    module = sys.modules.get("torch.utils.data")
    return module is not None and isinstance(loader, module.DataLoader)


def has_processes(loader: Any) -> bool:
    """Whether an object is a DataLoader with worker processes."""
    return is_data_loader(loader) and loader.num_workers > 0


def copy_loader(loader: Any, **attributes: Any) -> Any:
    """Copies a DataLoader for `iterate`, with other values for some attributes."""
    duplicate = copy.copy(loader)
    # A DataLoader rejects the assignment of a sampler. `_iterator` holds its persistent processes.
    vars(duplicate).update(attributes, _iterator=None)
    duplicate.worker_init_fn = partial(_initialize_process, loader.worker_init_fn)
    if has_processes(loader) and loader.multiprocessing_context is None and _prefers_fork():
        duplicate.multiprocessing_context = "fork"
    return duplicate


def _prefers_fork() -> bool:
    """Whether to replace Python's default on Linux, the fork server.

    Its processes import the data set's module from scratch, and would miss what the program has set there.
    """
    return linux.IS_LINUX and not start_method.is_chosen()


def iterate(loader: Any) -> Iterator[Any]:
    """Returns `iter(loader)`; a DataLoader must come from `copy_loader`."""
    if not has_processes(loader):
        return iter(loader)

    with block_job_signals(), warnings.catch_warnings():
        # JAX and Python warn of every fork, but these processes do not use JAX's threads.
        warnings.filterwarnings("ignore", r".*\bfork\(\)")
        return iter(loader)


def _initialize_process(worker_init_fn: Callable[[int], None] | None, number: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS)
    threading.Thread(target=_exit_with_parent, name="jaxdist-parent", daemon=True).start()
    threading.Thread(target=_exit_if_terminated, name="jaxdist-sigterm", daemon=True).start()
    if worker_init_fn is not None:
        worker_init_fn(number)


def _exit_with_parent() -> None:
    """Ends this process when its parent dies.

    PyTorch notices a dead parent only after five idle seconds. A forked process would hold the lock of the
    run's folder for that long.
    """
    parent = multiprocessing.parent_process()
    assert parent is not None
    first_parent_id = os.getppid()
    while parent.is_alive() and os.getppid() == first_parent_id:
        time.sleep(POLL_SECONDS)
    os._exit(0)


def _exit_if_terminated() -> None:
    """Ends this process at a SIGTERM from its parent, or from an unknown sender."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    while True:
        if linux.wait_for_signal(signal.SIGTERM) in (parent.pid, None):
            os._exit(0)
