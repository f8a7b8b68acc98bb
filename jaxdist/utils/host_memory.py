"""The main memory that this process can still use, within the limits of its container or SLURM job."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import psutil

from jaxdist.utils import linux

GROUPS = Path("/sys/fs/cgroup")
MEMBERSHIPS = Path("/proc/self/cgroup")
# By cgroup controller: the files of the memory limit and usage, and the memory.stat entries for the page
# cache, which the kernel frees before it kills a process. The first row is for cgroups v2.
FILES = {
    "": ("memory.max", "memory.current", ("active_file", "inactive_file")),
    "memory": (
        "memory.limit_in_bytes",
        "memory.usage_in_bytes",
        ("total_active_file", "total_inactive_file"),
    ),
}


def available_bytes() -> int:
    """The free memory of the host, or of the tightest control group around this process."""
    return min([psutil.virtual_memory().available, *_list_free_bytes_of_cgroups()])


def _list_free_bytes_of_cgroups() -> Iterator[int]:
    """Yields the bytes that are left in each control group that limits this process."""
    try:
        memberships = MEMBERSHIPS.read_text("utf-8").splitlines()
    except OSError:  # Only Linux has this file.
        return

    for membership in memberships:
        _, controller, name = membership.split(":", 2)
        if controller not in FILES:
            continue
        for group in (Path(name), *Path(name).parents):
            folder = GROUPS / controller / group.relative_to("/")
            # A container sees its own group as the root, so the folders below may not exist.
            # A group without a limit has "max" in place of a number.
            with contextlib.suppress(OSError, ValueError):
                yield _read_free_bytes(folder, controller)


def _read_free_bytes(folder: Path, controller: str) -> int:
    limit_file, usage_file, cache_entries = FILES[controller]
    limit_bytes = int((folder / limit_file).read_bytes())
    used_bytes = int((folder / usage_file).read_bytes())

    lines = (folder / "memory.stat").read_text("ascii").splitlines()
    statistics = dict(line.split() for line in lines)
    cache_bytes = sum(int(statistics.get(entry, 0)) for entry in cache_entries)
    return limit_bytes - used_bytes + cache_bytes


def release() -> None:
    """Returns freed memory to the system, since glibc keeps blocks of up to 32 MB in per-thread arenas."""
    linux.trim_heap()
