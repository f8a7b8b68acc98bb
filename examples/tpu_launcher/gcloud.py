"""Runs gcloud for one queued resource, and makes sure that each command has reached all hosts."""

import argparse
import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

JOB_PROGRAM = "jaxdist-job.py"  # in the home folder of each host


class StageFailed(Exception):
    """A stage cannot continue; the script ends with `code`."""

    def __init__(self, message: str, code: int = 1) -> None:
        super().__init__(message)
        self.code = code


class TpuLost(StageFailed):
    """The TPU has failed or was preempted."""


def note(message: str) -> None:
    """Prints a message as a comment, so that the output of a dry run is a shell script."""
    print(f"# {message}", flush=True)


class Tpu:
    """The gcloud commands for one queued resource, which has one or several slices."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.name: str = options.name
        self._dry_run: bool = options.dry_run
        self._slices: int = options.slices
        self._gcloud = ["gcloud", options.track] if options.track else ["gcloud"]
        self._ssh_flags: list[str] = options.ssh_flags
        self._where = [f"--zone={options.zone}"]
        if options.project:
            self._where.append(f"--project={options.project}")

        if options.slices == 1:
            self._group = "tpu-vm"
            self._all_hosts = ["--worker=all"]
        else:
            self._group = "queued-resources"
            # By default gcloud waits for 64 hosts to finish before it starts the next ones.
            self._all_hosts = ["--node=all", "--worker=all", "--batch-size=all"]

    def make_command(self, group: str, action: str, *arguments: str) -> list[str]:
        """A command of `gcloud compute tpus` in the zone and the project."""
        return [*self._gcloud, "compute", "tpus", group, action, *arguments, *self._where]

    def run(self, command: list[str]) -> None:
        """Prints a command, and runs it."""
        for line in self.read_lines(command):
            print(line, end="", flush=True)

    def read_lines(self, command: list[str], *, is_quiet: bool = False) -> Iterator[str]:
        """Prints a command, and yields its output while it runs. `is_quiet` hides its errors."""
        print(shlex.join(command), flush=True)
        if self._dry_run:
            return

        errors = subprocess.DEVNULL if is_quiet else None
        options = {"stdout": subprocess.PIPE, "stderr": errors, "text": True, "errors": "replace"}
        with subprocess.Popen(command, **options) as process:
            yield from process.stdout or ()
        if process.returncode:
            raise StageFailed(f"gcloud failed with code {process.returncode}", process.returncode)

    def describe(self, fields: str, *, is_quiet: bool = False) -> str:
        """Some fields of the queued resource, in one of gcloud's formats."""
        command = self.make_command("queued-resources", "describe", self.name, f"--format={fields}")
        return "".join(self.read_lines(command, is_quiet=is_quiet)).strip()

    @cached_property
    def _nodes(self) -> list[str]:
        """The names of the slices."""
        if self._slices == 1:
            return [self.name]
        usual_names = [f"{self.name}-{number}" for number in range(self._slices)]
        if self._dry_run:
            return usual_names
        specs = json.loads(self.describe("json"))["tpu"]["nodeSpec"]
        return [spec["nodeId"] for spec in specs if "nodeId" in spec] or usual_names

    @cached_property
    def _host_count(self) -> int:
        command = self.make_command("tpu-vm", "describe", self._nodes[0], "--format=json")
        endpoints = json.loads("".join(self.read_lines(command))).get("networkEndpoints")
        if not endpoints:
            raise StageFailed(f"gcloud lists no hosts of {self._nodes[0]}: run this command again")
        return len(self._nodes) * len(endpoints)

    def run_on_hosts(self, shell_command: str) -> None:
        """Runs a command on all hosts, which must have the job program."""
        list(self._ask_hosts(f"{shell_command} && python3 ~/{JOB_PROGRAM} status"))

    def call_job_program(self, *arguments: str) -> Iterator[dict[str, Any]]:
        """Yields the records with which jaxdist/processes/supervise/detached_job.py answers on all hosts."""
        return self._ask_hosts(shlex.join(["python3", JOB_PROGRAM, *arguments]))

    def _ask_hosts(self, shell_command: str) -> Iterator[dict[str, Any]]:
        """Counts the hosts that finish a command, because gcloud may skip a slice and still exit with 0."""
        expected = 0 if self._dry_run else self._host_count
        finished = set()
        for record in self._read_records(shell_command):
            if record.get("is_last"):
                finished.add(record["jaxdist_host"])
            else:
                yield record
        if len(finished) < expected:
            raise StageFailed(
                f"only {len(finished)} of {expected} hosts have answered: see the warnings of gcloud above, "
                "and run this command again"
            )

    def _read_records(self, shell_command: str) -> Iterator[dict[str, Any]]:
        command = self.make_command(self._group, "ssh", self.name)
        keep_alive = "--ssh-flag=-oServerAliveInterval=30"  # notices a lost connection within 90 s
        command += [*self._all_hosts, keep_alive, *self._ssh_flags, f"--command={shell_command}"]
        for line in self.read_lines(command):
            # The records of two hosts may share a line.
            for part in filter(str.strip, re.split(r'(?=\{"jaxdist_host")', line)):
                try:
                    record = json.loads(part) if part.startswith('{"jaxdist_host"') else None
                except ValueError:
                    record = None
                if record:
                    yield record
                else:  # a message of ssh, or of the host's shell
                    print(part.rstrip(), flush=True)

    def upload(self, path: str | Path, target: str) -> None:
        """Copies a file or a folder to a place below the home folder of all hosts."""
        # scp would take a relative path with a colon for that of another host.
        source = os.path.abspath(path) if ":" in str(path) else str(path)
        # Unlike `queued-resources scp`, this command fails if it cannot reach a slice.
        for node in self._nodes:
            command = self.make_command("tpu-vm", "scp", source, f"{node}:{target}")
            self.run([*command, "--recurse", "--worker=all", *self._ssh_flags])

    def download(self, path: str, target: Path, *, host: int = 0, hosts: int = 1) -> None:
        """Copies a folder of one of all `hosts` into a local folder."""
        slice_number, worker = divmod(host, max(hosts // len(self._nodes), 1))
        node = self._nodes[slice_number]
        command = self.make_command("tpu-vm", "scp", f"{node}:{path}", str(target))
        self.run([*command, "--recurse", f"--worker={worker}", *self._ssh_flags])
