"""Calls one function in fresh processes, for work on data that would hold the interpreter's lock.

The processes are loky's. They are not forked, which is unsafe once an accelerator is open, and they do not
run the main script again, so that scripts without a guard and notebooks work.
"""

import contextlib
import functools
import os
import sys
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import BrokenExecutor, Future
from multiprocessing import resource_tracker
from typing import Any, Self

from jaxdist.utils import compat
from jaxdist.utils.host_cores import DATA_PROCESSES
from jaxdist.utils.job_signals import block_job_signals
from jaxdist.utils.result_warnings import ResultWarning, warn
from jaxdist.utils.sent_functions import SentFunction

POLL_SECONDS = 0.2
CHILD_ENVIRONMENT = {
    "JAX_PLATFORMS": "cpu",
    "CUDA_VISIBLE_DEVICES": "",
    # There is a process for each core already.
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "OPENCV_FOR_THREADS_NUM": "1",
    "TOKENIZERS_PARALLELISM": "false",
    DATA_PROCESSES: "0",
    # Otherwise loky replaces a process that has imported a large library, and warns of a leak.
    "LOKY_MAX_MEMORY_LEAK_SIZE": str(2**60),
}

# In a process of a pool, this holds its function.
_functions: list[Callable[..., Any]] = []
_pools: weakref.WeakSet[ProcessPool] = weakref.WeakSet()
_start_lock = threading.Lock()


class Call:
    """A call of the function of a pool, which may still be running."""

    def __init__(self, future: Any, has_died: threading.Event) -> None:
        self.future = future
        self._has_died = has_died

    def result(self) -> Any:
        """Waits for the result, and issues the warnings of the function in this process.

        Raises:
          BrokenExecutor: a process of the pool has died.
        """
        try:
            result, caught = self.future.result()
        except BrokenExecutor:
            self._has_died.set()
            raise
        while caught:
            message, category = caught.pop(0)
            if category is ResultWarning:
                warn(message)
            else:
                warnings.warn(message, category, stacklevel=2)
        return result


class ProcessPool:
    """Processes that call one function. They start with the first call, and end with this object or process.

    Args:
      function: any callable, also a closure or a function of a notebook. Each process gets it once.
      processes: their number.
      inherited: the first arguments of every call. A process gets them while it starts, so they may hold open
        files. They must be small, because the next process starts only after this one has read them.

    Example:
      >>> with ProcessPool(pow, processes=2) as pool:
      ...     calls = [pool.submit(2, exponent) for exponent in range(4)]
      ...     [call.result() for call in calls]
      [1, 2, 4, 8]
    """

    def __init__(
        self, function: Callable[..., Any], *, processes: int, inherited: tuple[Any, ...] = ()
    ) -> None:
        import loky

        sent_function = SentFunction.store(function)
        self._has_died = threading.Event()
        self._parent_id = os.getpid()
        # A process imports these first, which lets it find the functions of configs.
        finders = [type(x) for x in sys.meta_path if type(x).__module__.startswith("jaxdist.")]
        with _silence_trackers(), block_job_signals():
            self._executor = loky.ProcessPoolExecutor(
                processes,
                initializer=_initialize,
                initargs=(os.getpid(), finders, sent_function, inherited),
                env=CHILD_ENVIRONMENT,
            )
            # This unblocks two of the signals, so it may not happen when the processes start.
            resource_tracker.ensure_running()
        _pools.add(self)

    def submit(self, *args: Any) -> Call:
        """Starts `function(*args)` in the next free process."""
        try:
            with block_job_signals():
                future = self._executor.submit(_call, args)
        except BrokenExecutor as error:
            future = Future()
            future.set_exception(error)
        _close_pools_at_exit()
        return Call(future, self._has_died)

    @property
    def is_broken(self) -> bool:
        """Whether calls would fail: a result has shown that a process has died, or this one was forked."""
        return self._has_died.is_set() or self._parent_id != os.getpid()

    def close(self) -> None:
        """Ends the processes at once."""
        if self._parent_id == os.getpid():
            self._executor.shutdown(kill_workers=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


@functools.cache
def _close_pools_at_exit() -> None:
    """Lets the pools end before loky's own exit function, which would wait for all calls.

    The last such function runs first, and loky registers its own with the first call.
    """

    def close_pools() -> None:
        for pool in list(_pools):
            pool.close()

    register = compat.register_before_threads_end()
    if register is not None:
        register(close_pools)


@contextlib.contextmanager
def _silence_trackers() -> Iterator[None]:
    """Lets the helpers that start in this block remove the semaphores of a killed run without a warning."""
    option = "ignore:resource_tracker"
    with _start_lock:
        sys.warnoptions.append(option)
        try:
            yield
        finally:
            sys.warnoptions.remove(option)


def _initialize(
    parent_id: int, finders: list[type], function: SentFunction, inherited: tuple[Any, ...]
) -> None:
    threading.Thread(target=_exit_with_parent, args=(parent_id,), daemon=True).start()
    _functions.append(functools.partial(function.load(), *inherited))


def _exit_with_parent(parent_id: int) -> None:
    while os.getppid() == parent_id:
        time.sleep(POLL_SECONDS)
    os._exit(0)


def _call(args: tuple[Any, ...]) -> tuple[Any, list[tuple[str, type[Warning]]]]:
    with warnings.catch_warnings(record=True) as caught:
        result = _functions[0](*args)
    return result, [(str(warning.message), warning.category) for warning in caught]
