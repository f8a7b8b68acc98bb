"""The calls that only Linux has, each with a fallback for macOS."""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

IS_LINUX = sys.platform == "linux"
# A signal that neither terminals nor schedulers send.
SPARE_SIGNAL: int = getattr(signal, "SIGRTMIN", signal.SIGURG)
PR_SET_PDEATHSIG = 1

# Kills the process that has started it once that has another parent. A thread could not do so after `exec`,
# or while the process is stopped.
WATCH_PARENT = """
import os, sys, time, psutil
process = psutil.Process(int(sys.argv[1]))
while os.getppid() == process.pid:
    if process.ppid() != int(sys.argv[2]):
        process.kill()
    time.sleep(0.1)
"""
_watchers: list[subprocess.Popen[bytes]] = []


def die_with_parent(parent_id: int) -> None:
    """Has this process killed when its parent ends, even by SIGKILL."""
    if IS_LINUX:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        return
    watcher = subprocess.Popen(
        [sys.executable, "-P", "-c", WATCH_PARENT, str(os.getpid()), str(parent_id)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    _watchers.append(watcher)  # Python warns if it collects the handle of a running process.


def wait_for_signal(number: int) -> int | None:
    """Waits for a blocked signal, and returns the id of its sender; None if the system does not tell it."""
    if hasattr(signal, "sigwaitinfo"):
        return signal.sigwaitinfo([number]).si_pid
    signal.sigwait([number])
    return None


def count_allowed_cores() -> int:
    """The number of cores on which this process may run."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def identify_namespaces(*kinds: str) -> str:
    """Identifies this boot of the host and some namespaces, such as "pid"; empty if they are unknown."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text("utf-8").strip()
        return " ".join([boot, *(os.readlink(f"/proc/self/ns/{kind}") for kind in kinds)])
    except OSError:
        return ""


def trim_heap() -> None:
    """Makes glibc return freed memory to the system."""
    with contextlib.suppress(AttributeError):  # another C library
        ctypes.CDLL(None).malloc_trim(0)


def reserve_disk_space(descriptor: int, size_bytes: int) -> None:
    """Allocates the blocks of a file where that is possible, so that a full disk raises `OSError` now."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, size_bytes)


def open_anonymous_file(label: str) -> int:
    """Returns the descriptor of a file without a name. Linux keeps it in memory."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(label)
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


@contextlib.contextmanager
def alias_folder(folder: Path) -> Iterator[Path]:
    """Yields another path to a folder. On Linux, even a killed process leaves no trace of it."""
    if not IS_LINUX:
        with tempfile.TemporaryDirectory(prefix="jaxdist-") as parent:
            link = Path(parent, "alias")
            link.symlink_to(folder.absolute())
            yield link
        return

    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
