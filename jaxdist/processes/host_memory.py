"""The main memory that this process can still use, within the limits of its container or SLURM job."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import psutil

from jaxdist.utils import linux

GROUPS, MEMBERSHIPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")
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
    return min([psutil.virtual_memory().available, *_left_in_groups()])


def _left_in_groups() -> Iterator[int]:
    try:
        lines = [line.split(":", 2) for line in MEMBERSHIPS.read_text("utf-8").splitlines()]
    except OSError:  # not Linux
        return
    for _, controllers, name in lines:
        if controllers not in FILES:
            continue
        limit, usage, cached = FILES[controllers]
        # A container sees its own group as the root, so the folders below may not exist.
        for group in (Path(name), *Path(name).parents):
            folder = GROUPS / controllers / group.relative_to("/")
            with contextlib.suppress(OSError, ValueError):  # a group without a limit has "max"
                left = int((folder / limit).read_bytes()) - int((folder / usage).read_bytes())
                stat = dict(
                    map(str.split, (folder / "memory.stat").read_text("ascii").splitlines())
                )
                yield left + sum(int(stat.get(entry, 0)) for entry in cached)


def release() -> None:
    """Returns freed memory to the system, since glibc keeps blocks of up to 32 MB in per-thread arenas."""
    linux.trim_heap()
