"""The network namespace of a rank, where the benchmark has made some; see benchmarks/harness/slow_link.py."""

import ctypes
import os
import socket

NAMES = "BENCHMARK_NAMESPACES"
CLONE_NEWUTS = 0x04000000


def address(rank):
    """The address of a rank in its namespace."""
    return f"10.98.0.{rank + 1}"


def join(name):
    """Moves this thread, and those that it will start, into a network namespace."""
    with open(f"/run/netns/{name}") as file:
        check(ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0))


def enter(rank):
    """Moves a rank into its namespace, and returns the address of the first rank.

    Gloo listens at the address of the host's name, so that the name becomes the address of the rank.
    """
    names = os.environ.get(NAMES, "").split()
    if not names:
        return "127.0.0.1"
    join(names[rank])
    check(ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUTS))
    socket.sethostname(address(rank))
    return address(0)


def check(status):
    """Raises the error of a system call that failed."""
    if status:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
