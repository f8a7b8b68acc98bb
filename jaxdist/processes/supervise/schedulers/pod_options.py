"""The volumes, variables and identity that the user gives the pods of a JobSet."""

import posixpath
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Any

from jaxdist.errors import Refused
from jaxdist.processes.supervise.schedulers.job import JobSpec


def escape_dollars(text: str) -> str:
    """Escapes a word of a command or the value of a variable, in which Kubernetes expands `$(NAME)` and `$$`.

    >>> escape_dollars("$(HOME) $$ $HOME")
    '$$(HOME) $$$$ $$HOME'
    """
    return text.replace("$", "$$")


def add_pod_options(pod: dict[str, Any], job: JobSpec) -> None:
    """Adds these options to the manifest of a pod.

    Raises:
      Refused: a variable or a mount path is taken.
    """
    (container,) = pod["containers"]
    if job.service_account:
        pod["serviceAccountName"] = job.service_account
    if job.secret:
        container["envFrom"] = [{"secretRef": {"name": name}} for name in job.secret]

    for assignment in job.env:
        name, _, value = assignment.partition("=")
        if any(name == other["name"] for other in container["env"]):
            raise Refused(f"--env {name}: the job sets this variable already; leave it out")
        container["env"].append({"name": name, "value": escape_dollars(value)})

    # A claim is one volume, however often it is mounted. It is read-only if all of its mounts are.
    volumes: dict[str, dict[str, Any]] = {}
    for claim, path, is_read_only in map(_parse_volume, job.volume):
        mounts = container.setdefault("volumeMounts", [])
        if any(path == other["mountPath"] for other in mounts):
            raise Refused(f"--volume {claim}:{path}: the path has a volume already; write another")
        source = {"claimName": claim, "readOnly": True}
        new_volume = {"name": f"volume-{len(volumes)}", "persistentVolumeClaim": source}
        volume = volumes.setdefault(claim, new_volume)
        volume["persistentVolumeClaim"]["readOnly"] &= is_read_only
        mounts.append({"name": volume["name"], "mountPath": path, "readOnly": is_read_only})
    if volumes:
        pod.setdefault("volumes", []).extend(volumes.values())


def find_mount(folder: str, volumes: Sequence[str]) -> tuple[str, bool]:
    """The path of the innermost volume that has a folder, or else "", and whether it is read-only."""
    folder_path = PurePosixPath(posixpath.normpath(folder))
    enclosing_mounts = [
        (path, is_read_only)
        for _, path, is_read_only in map(_parse_volume, volumes)
        if folder_path.is_relative_to(path)
    ]
    return max(enclosing_mounts, default=("", False))


def _parse_volume(volume: str) -> tuple[str, str, bool]:
    claim, path, *read_only = volume.split(":")
    return claim, posixpath.normpath(path), bool(read_only)
