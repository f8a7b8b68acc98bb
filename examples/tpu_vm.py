"""Runs a config, a script or `jaxdist doctor --train` on TPUs that it creates with gcloud, and deletes them.

    python examples/tpu_vm.py --workdir gs://BUCKET/demo --name demo --zone europe-west4-b \\
        --accelerator v5litepod-8 --runtime v2-alpha-tpuv5-lite --dry-run

The work continues if your connection drops or your laptop sleeps, and the same command attaches to it again.
The script prints every command before running it. With --dry-run it only prints, and needs neither gcloud nor
an account. Read examples/tpu_vm.md first: it explains the costs and what was not tested.
"""

import argparse
import contextlib
import glob
import hashlib
import itertools
import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypeGuard

ROOT = Path(__file__).resolve().parents[1]
# These are in the home folder of each host. jaxdist/processes/supervise/detached_job.py uses the same names.
CHECKOUT = "jaxdist-checkout"
ARCHIVE = "jaxdist-checkout.tar.gz"
JOB_PROGRAM = "jaxdist-job.py"
TOKEN = "jaxdist-hf-token"
USER_FOLDER = "user"  # in the checkout, for a program from elsewhere

STAGES = ("create", "wait", "install", "data", "train", "fetch", "delete")
DEFAULT_CONFIG = "configs/digits_gossip.py"
# The number at the end of an accelerator's name counts chips or cores. A host has at most eight of either.
SINGLE_HOST_SIZE = 8
POLL_SECONDS = 30
RECONNECTIONS = 20
# After one host has failed, the others get this long to end by themselves.
FAILURE_SECONDS = 60

Job = dict[str, Any]  # the status of a job on one host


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
        return ["gcloud", "compute", "tpus", group, action, *arguments, *self._where]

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

    def make_ssh_command(self, shell_command: str) -> list[str]:
        """A command that runs on all hosts. ssh notices within 90 s that its connection is gone."""
        command = self.make_command(self._group, "ssh", self.name)
        keep_alive = "--ssh-flag=-oServerAliveInterval=30"
        return [*command, *self._all_hosts, keep_alive, f"--command={shell_command}"]

    def call_job_program(self, *arguments: str) -> Iterator[dict[str, Any]]:
        """Yields the records with which jaxdist/processes/supervise/detached_job.py answers on all hosts."""
        command = self.make_ssh_command(shlex.join(["python3", JOB_PROGRAM, *arguments]))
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
        command = self.make_command(self._group, "scp", source, f"{self.name}:{target}")
        self.run([*command, "--recurse", *self._all_hosts])

    def download(self, path: str, target: Path, *, host: int = 0, hosts: int = 1) -> None:
        """Copies a folder of one of all `hosts` into a local folder."""
        slice_number, worker = divmod(host, max(hosts // self._slices, 1))
        node = self.name if self._slices == 1 else f"{self.name}-{slice_number}"
        command = self.make_command("tpu-vm", "scp", f"{node}:{path}", str(target))
        self.run([*command, "--recurse", f"--worker={worker}"])


class Pipeline:
    """The stages. Each of them may be repeated, so the same command continues where it was interrupted."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.tpu = Tpu(options)
        self.command = make_remote_command(options)
        self.folder = choose_remote_folder(options)
        self.files = list_files_to_send(options)
        self.version = digest_files(self.files, options.data)
        self.jobs: dict[str, Job | None] = {}  # by the name of the host
        self.attached_id: str | None = None
        self.is_deleted = False
        self._has_asked_hosts = False
        self._has_sent_code = False
        self._has_followed = False

    def create(self) -> None:
        """Requests the TPU, unless this script has requested the same one before."""
        options = self.options
        try:
            description = self.tpu.describe("json", is_quiet=True)
        except StageFailed:  # There is none. For any other cause, `create` fails too, and names it.
            description = ""
        if description:
            check_same_tpu(json.loads(description), options)
            note(f"{options.name} exists already")
            return

        if options.slices == 1:
            nodes = f"--node-id={options.name}"
        else:
            nodes = f"--node-count={options.slices}"
        command = self.tpu.make_command("queued-resources", "create", options.name, nodes)
        command += [f"--accelerator-type={options.accelerator}"]
        command += [f"--runtime-version={options.runtime}", "--labels=created-by=jaxdist"]
        if options.spot:
            command.append("--spot")
        self.tpu.run(command)

    def wait(self) -> None:
        """Polls until the TPU is ready."""
        while True:
            state = self._read_state()
            if state == "ACTIVE" or self.options.dry_run:
                return
            note(state)
            time.sleep(POLL_SECONDS)

    def _read_state(self) -> str:
        state = self.tpu.describe("value(state.state)")
        if state in ("FAILED", "SUSPENDING", "SUSPENDED"):
            raise TpuLost(
                f"the TPU is {state}, for example after a preemption: run this command with --stages "
                "delete, and then as before"
            )
        return state

    def install(self) -> None:
        """Installs the checkout on all hosts."""
        if self._is_attached():
            return
        self._send_code()
        python = shlex.quote(self.options.python)
        packages = shlex.join(["-e", ".[tpu,stores,pretrained]", "gcsfs", *self.options.packages])
        # The Python 3.11 of Ubuntu 22.04 is a release candidate, so uv downloads a current one.
        steps = (
            f"cd {CHECKOUT} && python3 -m pip install --quiet --upgrade --target .uv uv && "
            f".uv/bin/uv venv --seed --clear --managed-python --python {python} .venv && "
            f".venv/bin/pip install --quiet -c constraints.txt {packages}"
        )
        # If gcloud repeats the command, the lock makes it wait for the first installation.
        self.tpu.run(
            self.tpu.make_ssh_command(f"exec 9>jaxdist-install.lock && flock 9 && {steps}")
        )

    def data(self) -> None:
        """Copies the user's data into the working directory of all hosts."""
        if self._is_attached():
            return
        self._check_no_output_is_replaced()
        # scp would merge a folder with its earlier copy, which may have files that are gone here.
        names = {
            Path(os.path.abspath(path)).name for path in self.options.data if os.path.isdir(path)
        }
        if names:
            self._update_jobs("remove-data", self.folder, *sorted(names - {""}))
            self._has_sent_code = False  # Such a folder may also have had code.
        self._send_code()
        for path in self.options.data:
            self.tpu.upload(path, f"{self.folder}/")

    def _check_no_output_is_replaced(self) -> None:
        """Protects what a job has changed among its data, such as a checkpoint, unless only data are sent."""
        if not any(job and job["has_outputs"] for job in self.jobs.values()):
            return

        data_paths = [Path(os.path.abspath(path)) for path in self.options.data]
        folders = {path.name: path.parent for path in data_paths}
        outputs = {
            record["output"] for record in self.tpu.call_job_program("list-outputs", *folders)
        }
        replaced = sorted(
            name for name in outputs if (folders[name.partition("/")[0]] / name).exists()
        )
        if not replaced:
            return
        if "train" in self.options.stages:
            raise StageFailed(
                f"the earlier job has written {replaced[0]}, which your copy in --data would replace: to "
                "continue with the job's, run this command with --stages train fetch delete; to replace it, "
                "first run it with --stages data"
            )
        links = [f"jaxdist-jobs/current/outputs/{name}" for name in replaced]
        self.tpu.run(self.tpu.make_ssh_command(shlex.join(["rm", "-f", *links])))

    def train(self) -> None:
        """Starts the job on each host that has not had it yet, and shows its output until it has ended."""
        is_attached = self._is_attached()
        if not is_attached:
            self._send_code()
        job_id = self.attached_id or time.strftime(f"%Y%m%d-%H%M%S-{secrets.token_hex(2)}")
        if not is_attached or any(not job or job["id"] != job_id for job in self.jobs.values()):
            self._send_token()
            self._update_jobs("start", job_id, self.version, self.folder, *self.command)
        self.attached_id = job_id

        self._follow(job_id)
        self._has_followed = True
        failure = describe_failure(self.jobs)
        if failure:
            self.close_job()
            raise failure

    def _follow(self, job_id: str) -> None:
        transcript = Transcript(self.options, has_several_hosts=len(self.jobs) > 1)
        failures = 0
        while True:
            lines_before = transcript.count_lines()
            with contextlib.suppress(StageFailed):
                self._follow_once(job_id, transcript)
                if self.options.dry_run or not any(map(is_running, self.jobs.values())):
                    return

            failures = 1 if transcript.count_lines() > lines_before else failures + 1
            if failures > RECONNECTIONS:
                raise StageFailed("the hosts do not answer; the same command attaches again")
            note(f"the connection is lost; the job continues; attaching again in {POLL_SECONDS} s")
            time.sleep(POLL_SECONDS)
            self._check_not_preempted()

    def _follow_once(self, job_id: str, transcript: "Transcript") -> None:
        is_stopping = False
        for record in self.tpu.call_job_program("follow", job_id):
            host = record["jaxdist_host"]
            if "text" in record:
                transcript.add_line(host, record["number"], record["text"])
                continue
            self.jobs[host] = record["job"]
            has_failed = record["job"]["exit_code"] != 0
            if has_failed and not is_stopping and any(map(is_running, self.jobs.values())):
                note(f"{host} has failed; stopping the others, which would wait for it")
                self._update_jobs("stop", str(FAILURE_SECONDS))
                is_stopping = True

    def _check_not_preempted(self) -> None:
        try:
            self._read_state()
        except TpuLost:
            raise
        except StageFailed:
            note("Google Cloud does not answer")

    def stop(self) -> None:
        """Asks the job to save and stop, and waits for that."""
        self._ask_hosts()
        self._update_jobs("stop", "0")
        self.fetch_log()
        self._update_jobs("status")

    def fetch_log(self) -> None:
        """Shows and keeps the output of a job that has ended unseen, so that a new one may start."""
        self._ask_hosts()
        jobs = [job for job in self.jobs.values() if job]
        if not jobs or jobs[0]["is_closed"] or any(map(is_running, jobs)):
            return
        self._follow(jobs[0]["id"])
        self._update_jobs("close", jobs[0]["id"])

    def _is_active(self) -> bool:
        try:
            return self.tpu.describe("value(state.state)") == "ACTIVE" or self.options.dry_run
        except StageFailed:
            # The cause may be the network, and what has not been fetched must not be deleted.
            if "delete" in self.options.stages:
                raise
            return False

    def close_job(self) -> None:
        """Notes that the user has seen the end of the job, so that the same command starts a new one."""
        if self.attached_id and not self.is_deleted:
            self._update_jobs("close", self.attached_id)

    def fetch_from_hosts(self) -> None:
        """Copies the log, a run folder on a disk, and the files that a script has written."""
        options = self.options
        if not self._has_followed:
            if not self._is_active():
                if is_url(options.workdir):
                    return
                raise StageFailed(f"{options.name} is not active, so its disks cannot be read")
            self.fetch_log()

        if options.workdir and not is_url(options.workdir) and not options.doctor:
            folder = os.path.join(self.folder, options.workdir)
            if not options.script or os.path.isabs(folder):
                self.tpu.download(folder, self._prepare_target(Path(folder).name))
        if not options.script:
            return

        self._ask_hosts()
        jobs = [job for job in self.jobs.values() if job]
        if not any(job["has_outputs"] for job in jobs):
            note("the script has left no file in its working directory")
            return
        outputs = f"jaxdist-jobs/{jobs[0]['id']}/outputs"
        self.tpu.run(self.tpu.make_ssh_command(f"mkdir -p {outputs}"))
        folder = self._prepare_target(f"{options.name}_outputs") / f"{options.name}_outputs"
        if len(jobs) == 1:
            self.tpu.download(outputs, folder)
            return
        folder.mkdir()
        for host in range(len(jobs)):
            self.tpu.download(outputs, folder / f"host_{host}", host=host, hosts=len(jobs))

    def fetch_from_bucket(self) -> None:
        """Copies the run folder in a bucket to this machine."""
        workdir = self.options.workdir.rstrip("/")
        target = self._prepare_target(workdir.rpartition("/")[2])
        self.tpu.run(["gcloud", "storage", "cp", "--recursive", workdir, str(target)])

    def _prepare_target(self, name: str) -> Path:
        """Returns the folder for results. An earlier copy moves aside, or its checkpoints would mix in."""
        output = Path(self.options.output)
        self.tpu.run(["mkdir", "-p", str(output)])
        if (output / name).exists():
            candidates = (output / f"{name}.{number}" for number in itertools.count(1))
            unused = next(path for path in candidates if not path.exists())
            self.tpu.run(["mv", "--", str(output / name), str(unused)])
        return output

    def delete(self) -> None:
        """Deletes the slices with their disks."""
        command = self.tpu.make_command("queued-resources", "delete", self.options.name)
        self.tpu.run([*command, "--force", "--quiet"])
        self.is_deleted = True

    def _ask_hosts(self) -> None:
        if not self._has_asked_hosts:
            self.tpu.upload(ROOT / "jaxdist/processes/supervise/detached_job.py", JOB_PROGRAM)
            self._update_jobs("status")
            self._has_asked_hosts = True

    def _update_jobs(self, *arguments: str) -> None:
        for record in self.tpu.call_job_program(*arguments):
            self.jobs[record["jaxdist_host"]] = record["job"]

    def _is_attached(self) -> bool:
        """Whether the hosts have this job already: it runs, or has ended unseen. Then nothing may change."""
        self._ask_hosts()
        if self.attached_id is None:
            self.attached_id = find_same_job(self.jobs, self.command, self.version)
        return self.attached_id is not None

    def _send_code(self) -> None:
        if self._has_sent_code:
            return
        with tempfile.TemporaryDirectory() as folder:
            note(f"{ARCHIVE} has {len(self.files)} files, as they are on this disk")
            if not self.options.dry_run:
                with tarfile.open(Path(folder, ARCHIVE), "w:gz", dereference=True) as archive:
                    for name, file in self.files.items():
                        archive.add(file, name)
            self.tpu.upload(Path(folder, ARCHIVE), "")
        unpack = f"mkdir -p {CHECKOUT} && tar --touch -xzf {ARCHIVE} -C {CHECKOUT}"
        self.tpu.run(self.tpu.make_ssh_command(unpack))
        self._has_sent_code = True

    def _send_token(self) -> None:
        """Copies the token in a private file, because other users can read command lines."""
        if not self.options.hf_token:
            return
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, TOKEN)
            file.touch(mode=0o600)
            file.write_text(read_hf_token())
            self.tpu.upload(file, "")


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


def is_url(workdir: str | None) -> bool:
    """Whether a run folder is in a bucket."""
    return workdir is not None and "://" in workdir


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


def check_same_tpu(description: dict[str, Any], options: argparse.Namespace) -> None:
    """Rejects an existing TPU that differs from the options, or that the last stage must not delete."""
    specs = description["tpu"]["nodeSpec"]
    node = specs[0]["node"]
    if node.get("labels", {}).get("created-by") != "jaxdist":
        raise StageFailed(
            f"{options.name} exists, and this script has not created it: choose another --name, or use it "
            "without deleting it: --stages install data train fetch"
        )

    slices = specs[0].get("multisliceParams", {}).get("nodeCount", len(specs))
    existing = f"{slices} x {node.get('acceleratorType')} with {node.get('runtimeVersion')}"
    wanted = f"{options.slices} x {options.accelerator} with {options.runtime}"
    if existing != wanted:
        raise StageFailed(
            f"{options.name} exists as {existing}, not as {wanted}: choose another --name, or delete it "
            "with --stages delete"
        )


def make_remote_command(options: argparse.Namespace) -> list[str]:
    """The command that every host runs in its checkout."""
    if options.script:
        return ["python", name_on_host(options.script), *options.rest]
    if options.doctor:
        checkpoints = ["--checkpoints", options.workdir] if options.workdir else []
        return ["jaxdist", "doctor", "--train", *checkpoints, *options.rest]
    config = name_on_host(options.config)
    return ["jaxdist", "train", config, "--workdir", options.workdir, *options.rest]


def find_program(name: str) -> Path:
    """The absolute path of a script or a config, which may also be named relative to the checkout."""
    return Path(name).resolve() if os.path.exists(name) else ROOT / name


def is_in_checkout(options: argparse.Namespace) -> bool:
    """Whether the job's program is part of the checkout."""
    return options.doctor or find_program(options.script or options.config).is_relative_to(ROOT)


def choose_remote_folder(options: argparse.Namespace) -> str:
    """The working directory of the job, which stands for the checkout or for the folder of the program."""
    return CHECKOUT if is_in_checkout(options) else f"{CHECKOUT}/{USER_FOLDER}"


def name_on_host(name: str) -> str:
    """The path of a script or a config in the working directory of the job."""
    file = find_program(name)
    return file.relative_to(ROOT).as_posix() if file.is_relative_to(ROOT) else file.name


def list_files_to_send(options: argparse.Namespace) -> dict[str, Path]:
    """The files that the hosts get, by their path in the checkout there."""
    files = [file for file in ROOT.iterdir() if file.suffix in (".md", ".py", ".toml", ".txt")]
    files += ROOT.glob("LICENSE*")
    for folder in ("jaxdist", "configs", "examples", "benchmarks"):
        files += (file for file in (ROOT / folder).rglob("*") if "__pycache__" not in file.parts)
    by_name = {file.relative_to(ROOT).as_posix(): file for file in sorted(files) if file.is_file()}
    if options.doctor:
        return by_name

    program = find_program(options.script or options.config)
    place = program.parent.relative_to(ROOT) if is_in_checkout(options) else Path(USER_FOLDER)
    for file in list_own_code(program):
        by_name[(place / file.relative_to(program.parent)).as_posix()] = file
    return by_name


def list_own_code(program: Path) -> list[Path]:
    """A program, the Python files next to it, and those in the folders there that any of them imports."""
    files = {file for file in [program, *program.parent.glob("*.py")] if file.is_file()}
    unread = list(files)
    while unread:
        text = unread.pop().read_text(errors="replace")
        for package in re.findall(r"(?m)^\s*(?:from|import)\s+(\w+)", text):
            folder = program.parent / package
            if folder.is_dir() and not ROOT.is_relative_to(folder):
                new_files = set(folder.rglob("*.py")) - files
                files |= new_files
                unread += new_files
    return sorted(files)


def digest_files(files: dict[str, Path], data: list[str]) -> str:
    """Changes with the content of the code, and with the size or the time of a file of data."""
    digest = hashlib.sha256()
    for name, file in files.items():
        digest.update(os.fsencode(name) + file.read_bytes())
    for path in map(Path, data):
        for file in filter(Path.is_file, [path, *sorted(path.rglob("*"))]):
            digest.update(
                os.fsencode(f"{file.name} {file.stat().st_size} {file.stat().st_mtime_ns}")
            )
    return digest.hexdigest()[:12]


def read_hf_token() -> str:
    """The token that the clients of Hugging Face would use on this machine; empty if there is none."""
    cache = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    home = os.environ.get("HF_HOME", f"{cache}/huggingface")
    file = Path(os.environ.get("HF_TOKEN_PATH", f"{home}/token")).expanduser()
    return os.environ.get("HF_TOKEN") or (file.read_text().strip() if file.exists() else "")


def check(options: argparse.Namespace) -> None:
    """Rejects options that would fail only when the TPU already costs money."""
    if options.slices < 1:
        raise SystemExit(f"--slices {options.slices}: expected 1 or more")
    if "data" in options.stages and not options.dry_run:
        for path in options.data:
            if not os.path.exists(path):
                raise SystemExit(f"--data {path}: expected a file or a folder on this machine")

    paths_by_name: dict[str, str] = {}
    for path in map(os.path.abspath, options.data):
        other = paths_by_name.setdefault(os.path.basename(path), path)
        if other != path:
            raise SystemExit(
                f"--data {other} {path}: both would have the same name on the hosts; name a folder above them"
            )

    if "train" in options.stages:
        check_job(options)
    if not options.dry_run and not shutil.which("gcloud"):
        raise SystemExit(
            "gcloud is not on the PATH: install the Google Cloud CLI, or write --dry-run"
        )


def check_job(options: argparse.Namespace) -> None:
    """Rejects a program, a run folder or arguments that cannot work on the hosts."""
    program = options.script or options.config
    is_data = Path(program).parts[:1] in [(Path(path).name,) for path in options.data]
    may_be_on_hosts = is_data or "create" not in options.stages
    if not (options.doctor or may_be_on_hosts or find_program(program).is_file()):
        raise SystemExit(f"{program}: expected a Python file on this machine")
    if options.hf_token and not read_hf_token():
        raise SystemExit("--hf-token: there is no token here; set HF_TOKEN, or run hf auth login")
    if not options.script and any(word.startswith("--workdir") for word in options.rest):
        raise SystemExit(
            "--workdir is an option of this script, which fetches it: write it before --"
        )

    size = re.search(r"-(\d+)$", options.accelerator)
    has_several_hosts = options.slices > 1 or (size and int(size[1]) > SINGLE_HOST_SIZE)
    if has_several_hosts and options.workdir and not is_url(options.workdir):
        # A TPU that exists already may have mounted a shared disk. jaxdist checks that on the hosts.
        may_be_shared = os.path.isabs(options.workdir) and "create" not in options.stages
        if not may_be_shared:
            raise SystemExit(
                f"--workdir {options.workdir}: the hosts of {options.slices} x {options.accelerator} share "
                "no disk; write --workdir gs://BUCKET/NAME"
            )

    if options.spot and not options.doctor and not is_url(options.workdir):
        print(
            "# warning: a preemption deletes the disks of a spot TPU, with all checkpoints there; keep the "
            "run in a bucket, and write --workdir gs://BUCKET/NAME",
            file=sys.stderr,
        )

    for word in options.rest:
        check_path(word.partition("=")[2] if word.startswith("--") else word, options)


def check_path(word: str, options: argparse.Namespace) -> None:
    """Reports an argument of the job that names a local file which the hosts will not have there."""
    place = Path(os.path.abspath(word))
    copied = [Path(os.path.abspath(path)) for path in options.data]
    if not word or any(Path(word).is_relative_to(path.name) for path in copied):
        return
    if glob.glob(word) and all(is_sent(path, options) for path in glob.glob(word)):
        return
    for path in copied:
        if place.is_relative_to(path):
            raise SystemExit(
                f"{word}: --data copies it to another place; write {place.relative_to(path.parent)}"
            )
    # The hosts may have mounted the same disk, or have the file from an earlier call.
    if glob.glob(word):
        print(
            f"# warning: {word} is on this machine, and is not copied to the hosts; unless they have it, "
            f"write --data {word} before --, and {place.name} after it",
            file=sys.stderr,
        )


def is_sent(path: str, options: argparse.Namespace) -> bool:
    """Whether a relative path names a file that the hosts get with the code."""
    name = path if is_in_checkout(options) else f"{USER_FOLDER}/{path}"
    return name in list_files_to_send(options)


def run_stages(pipeline: Pipeline) -> int:
    """Runs the chosen stages in order, and stops at the first failure; returns the exit code."""
    options = pipeline.options
    has_bucket_results = is_url(options.workdir) and not options.doctor
    stages = [
        ("create", pipeline.create, True),
        ("wait", pipeline.wait, True),
        ("stop", pipeline.stop, True),
        ("install", pipeline.install, True),
        ("data", pipeline.data, options.data),
        ("train", pipeline.train, True),
        ("fetch", pipeline.fetch_from_hosts, True),
        ("delete", pipeline.delete, True),
        # A download can take hours, for which nobody should pay for chips.
        ("fetch", pipeline.fetch_from_bucket, has_bucket_results),
    ]
    try:
        for name, run_stage, is_needed in stages:
            if name in options.stages and is_needed:
                note(name)
                run_stage()
        if "train" in options.stages:
            pipeline.close_job()
    except StageFailed as error:
        print(f"# {error}\n# {describe_what_is_left(pipeline)}", file=sys.stderr)
        return error.code
    except KeyboardInterrupt:
        print(
            "\n# A job that has started continues. The same command attaches to it,",
            file=sys.stderr,
        )
        print(f"# and --stages stop ends it. {describe_what_is_left(pipeline)}", file=sys.stderr)
        return 130
    return 0


def describe_what_is_left(pipeline: Pipeline) -> str:
    """Says what the user still has to do after a failure."""
    if pipeline.is_deleted or set(pipeline.options.stages) == {"fetch"}:
        return "To get the results, run this command with --stages fetch."
    if set(pipeline.options.stages) == {"delete"}:
        return "If it is NOT_FOUND, the TPU is gone. Otherwise it still costs money: try again."
    if not any(pipeline.jobs.values()):
        return "The TPU is not deleted, and costs money until you run this command with --stages delete."
    return (
        "The TPU is not deleted, and costs money until you run this command with --stages fetch delete, or "
        "with --stages delete, which discards what is on its disks."
    )


def parse(arguments: list[str]) -> argparse.Namespace:
    """Parses the command line; `rest` gets the arguments after `--`."""
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog="Arguments after -- are passed to the config or the script: -- --workers 16",
    )
    tpu = parser.add_argument_group("the TPU")
    tpu.add_argument("--name", required=True, help="the name of the queued resource")
    tpu.add_argument("--zone", required=True, help="for example europe-west4-b")
    tpu.add_argument("--project", help="default: the project of gcloud")
    tpu.add_argument("--accelerator", required=True, help="for example v5litepod-8")
    tpu.add_argument("--runtime", required=True, help="for example v2-alpha-tpuv5-lite")
    tpu.add_argument("--slices", type=int, default=1, help="the number of such slices")
    tpu.add_argument("--spot", action="store_true", help="cheaper, but may be preempted")

    program = parser.add_argument_group("what to run").add_mutually_exclusive_group()
    program.add_argument("--config", default=DEFAULT_CONFIG, help=f"default: {DEFAULT_CONFIG}")
    program.add_argument("--script", help="a Python script, such as examples/quickstart.py")
    program.add_argument("--doctor", action="store_true", help="run jaxdist doctor --train")

    files = parser.add_argument_group("what the hosts get")
    several = {"nargs": "+", "action": "extend", "default": []}
    files.add_argument("--data", **several, help="files or folders for the working directory")
    files.add_argument("--packages", **several, help="further packages for pip to install")
    files.add_argument("--python", default="3.11", help="the Python to install, 3.11 or newer")
    files.add_argument(
        "--hf-token", action="store_true", help="pass your token of Hugging Face on as HF_TOKEN"
    )

    parser.add_argument(
        "--workdir",
        help="the run's folder: gs://BUCKET/NAME, or, for a single host, a path on the VM (default for a "
        "config: runs/tpu). It is not passed to a script, but fetched after it.",
    )
    parser.add_argument("--output", default="runs", help="the local folder for the results")
    parser.add_argument(
        "--stages",
        nargs="+",
        choices=[*STAGES, "stop"],
        default=list(STAGES),
        help="default: all but stop, which makes a running job save and end",
    )
    parser.add_argument("--dry-run", action="store_true", help="only print the commands")

    cut = arguments.index("--") if "--" in arguments else len(arguments)
    options = parser.parse_args(arguments[:cut])
    options.rest = arguments[cut + 1 :]
    if options.workdir is None and not (options.script or options.doctor):
        options.workdir = "runs/tpu"
    return options


def main(arguments: list[str] | None = None) -> int:
    """Parses the command line, then prints and runs the stages."""
    options = parse(list(sys.argv[1:] if arguments is None else arguments))
    check(options)
    return run_stages(Pipeline(options))


if __name__ == "__main__":
    sys.exit(main())
