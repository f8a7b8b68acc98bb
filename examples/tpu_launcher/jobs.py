"""Interprets what the hosts report of their jobs: the output, and how each has ended."""

import argparse
import shlex
from pathlib import Path
from typing import Any, TypeGuard

from tpu_launcher.gcloud import StageFailed, note

Job = dict[str, Any]  # the status of a job on one host


class Transcript:
    """Prints each line of the hosts once, however often it arrives, and keeps all in a local file."""

    def __init__(self, options: argparse.Namespace, *, has_several_hosts: bool) -> None:
        self._file = Path(options.output, f"{options.name}.log")
        self._has_several_hosts = has_several_hosts
        self._next_numbers: dict[str, int] = {}
        self._last_host = ""

    def count_lines(self) -> int:
        """The number of lines so far."""
        return sum(self._next_numbers.values())

    def add_line(self, host: str, number: int, text: str) -> None:
        """Takes a line with its number in the output of its host."""
        if number < self._next_numbers.get(host, 0):
            return
        if self._has_several_hosts and host != self._last_host:
            text = f"# {host}:\n{text}"

        print(text, flush=True)
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with self._file.open("a" if self._next_numbers else "w", encoding="utf-8") as file:
            print(text, file=file)
        self._next_numbers[host] = number + 1
        self._last_host = host


def is_running(job: Job | None) -> TypeGuard[Job]:
    """Whether a host has a job that has not ended."""
    return job is not None and job["is_running"]


def find_same_job(jobs: dict[str, Job | None], command: list[str], version: str) -> str | None:
    """The id of the job to attach to; None if a new one is to be started."""
    for job in filter(is_running, jobs.values()):
        if job["command"] != command:
            raise StageFailed(
                f"the TPU is running another command: {shlex.join(job['command'])}; wait for it, or end it "
                "with --stages stop"
            )
        if job["version"] != version:
            note(
                "warning: your files have changed, and the running job has the earlier ones; to start again "
                "with the new ones, press Ctrl-C, and end it with --stages stop"
            )
        note(f"attaching to the running job {job['id']}")
        return job["id"]

    unseen = [job for job in jobs.values() if job and not job["is_closed"]]
    if not unseen:
        return None
    job = unseen[0]
    if (job["command"], job["version"]) == (command, version):
        note(f"the job {job['id']} has ended while nobody was attached")
        return job["id"]
    if describe_failure(jobs):
        note(f"the earlier job has failed while nobody was attached: {shlex.join(job['command'])}")
        return None
    changed = "your files have" if job["command"] == command else "the command has"
    raise StageFailed(
        f"{shlex.join(job['command'])} has finished while nobody was attached, and {changed} changed since "
        "it began: get its results with --stages fetch; then delete the TPU, or run this command again"
    )


def describe_failure(jobs: dict[str, Job | None]) -> StageFailed | None:
    """Why a job has not succeeded on all hosts. Hosts that were stopped come last: they are not the cause."""
    ended = {host: job for host, job in jobs.items() if job}
    for host, job in sorted(ended.items(), key=lambda item: item[1]["is_stopped"]):
        code = job["exit_code"]
        if job["is_stopped"]:
            return StageFailed("the job was stopped; the same command starts it again")
        if code is None:
            return StageFailed(f"{host} has lost the job, for example by a reboot")
        if code:
            return StageFailed(f"the job failed with code {code} on {host}", code)
    return None
