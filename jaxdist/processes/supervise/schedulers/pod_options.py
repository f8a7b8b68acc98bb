"""The volumes, variables and identity that the user gives the pods of a JobSet."""

import posixpath
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.supervise.schedulers.job import JobSpec


def literal(text: str) -> str:
    """Escapes a word of a command or the value of a variable, in which Kubernetes expands `$(NAME)` and `$$`.

    >>> literal("$(HOME) $$ $HOME")
    '$$(HOME) $$$$ $$HOME'
    """
    return text.replace("$", "$$")


def add_to(pod: dict[str, Any], job: JobSpec) -> None:
    """Adds these options to the manifest of a pod.

    Raises:
      Refused: a variable or a mount path is taken.
    """
    (container,) = pod["containers"]
    if job.service_account:
        pod["serviceAccountName"] = job.service_account
    if job.secret:
        container["envFrom"] = [{"secretRef": {"name": name}} for name in job.secret]
    for name, _, value in (assignment.partition("=") for assignment in job.env):
        if any(name == other["name"] for other in container["env"]):
            raise Refused(f"--env {name}: the job sets this variable already; leave it out")
        container["env"].append({"name": name, "value": literal(value)})
    # A claim is one volume, however often it is mounted.
    volumes: dict[str, dict[str, Any]] = {}
    for claim, path, is_read_only in map(_mount, job.volume):
        mounts = container.setdefault("volumeMounts", [])
        if any(path == other["mountPath"] for other in mounts):
            raise Refused(f"--volume {claim}:{path}: the path has a volume already; write another")
        source = {"claimName": claim, "readOnly": True}
        new = {"name": f"volume-{len(volumes)}", "persistentVolumeClaim": source}
        volume = volumes.setdefault(claim, new)
        volume["persistentVolumeClaim"]["readOnly"] &= is_read_only
        mounts.append({"name": volume["name"], "mountPath": path, "readOnly": is_read_only})
    if volumes:
        pod.setdefault("volumes", []).extend(volumes.values())


def mount_of(folder: str, volumes: Sequence[str]) -> tuple[str, bool]:
    """The path of the innermost volume that has a folder, or else "", and whether it is read-only."""
    place = PurePosixPath(posixpath.normpath(folder))
    above = [mount[1:] for mount in map(_mount, volumes) if place.is_relative_to(mount[1])]
    return max(above, default=("", False))


def _mount(volume: str) -> tuple[str, str, bool]:
    claim, path, *read_only = volume.split(":")
    return claim, posixpath.normpath(path), bool(read_only)
