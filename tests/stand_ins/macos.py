"""Takes from a Python process on Linux what macOS lacks. It imitates nothing else of a Mac."""

import ctypes
import errno
import os
import signal
import socket
import sys
from pathlib import Path

MISSING = {
    os: (
        "sched_getaffinity", "sched_setaffinity", "posix_fallocate", "posix_fadvise", "memfd_create",
        "pidfd_open", "eventfd", "pipe2", "fdatasync", "copy_file_range", "getxattr", "O_TMPFILE", "O_DIRECT",
    ),
    signal: ("sigtimedwait", "sigwaitinfo", "SIGRTMIN", "SIGRTMAX", "SIGPWR"),
    socket: ("SOCK_SEQPACKET", "SO_PEERCRED", "TCP_KEEPIDLE", "TCP_USER_TIMEOUT"),
}  # fmt: skip
MISSING_IN_LIBC = ("prctl", "malloc_trim", "mallopt")


def install(folder):
    """Makes every Python process with this folder on its PYTHONPATH call `imitate`."""
    Path(folder, "sitecustomize.py").write_text(f"{Path(__file__).read_text()}\nimitate()\n")


def is_jaxdist(frame):
    """Whether jaxdist has made a call. Other libraries are built for Linux, and must still find it."""
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("pathlib"):
        frame = frame.f_back
    return frame.f_globals.get("__name__", "").startswith("jaxdist")


def imitate():
    for module, names in MISSING.items():
        for name in names:
            vars(module).pop(name, None)
    os.process_cpu_count = os.cpu_count
    find_symbol = ctypes.CDLL.__getitem__
    real_platform = sys.platform

    def find_symbol_of_macos(library, name):
        if name in MISSING_IN_LIBC:
            raise AttributeError(f"dlsym(RTLD_DEFAULT, {name}): symbol not found")
        return find_symbol(library, name)

    def hide_kernel_files(event, arguments):
        is_kernel_file = event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/"))
        if is_kernel_file and is_jaxdist(sys._getframe(1)):
            raise FileNotFoundError(errno.ENOENT, "macOS has no such file", arguments[0])

    class System(type(sys)):
        @property
        def platform(self):
            return "darwin" if is_jaxdist(sys._getframe(1)) else real_platform

    ctypes.CDLL.__getitem__ = find_symbol_of_macos
    sys.addaudithook(hide_kernel_files)
    sys.__class__ = System
