"""Runs a command on a host so that it outlives the ssh connection that has started it.

`examples/tpu_vm.py` copies this file to each host, and calls it before anything is installed there. So it
needs only the standard library of Python 3.8. Every action may be repeated, because gcloud repeats a command
when its connection fails. The answers are lines of JSON, since those of all hosts arrive on one stream.

A job has a folder in ~/jaxdist-jobs, with these files:

    job.json     its id, its folder, its command, and the version of its files
    lock         locked while the job runs
    pid          the process group of the command
    output.log   the output and the errors of the command
    outputs/     hard links to the files that this job and earlier ones have written
    exit_code    written last
    stopped      exists if `stop` has signaled the command
    closed       exists once the user has seen how the job ended
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

JOBS = Path.home() / "jaxdist-jobs"
CURRENT = JOBS / "current"  # a link to the folder of the newest job
CHECKOUT = Path.home() / "jaxdist-checkout"
TOKEN = Path.home() / "jaxdist-hf-token"
NOT_OUTPUTS = {".venv", ".uv", "__pycache__"}
POLL_SECONDS = 0.2
SAVE_SECONDS = 300  # How long a job may take to save its state after SIGTERM.


def send(**fields: object) -> None:
    """Prints a record with the name of this host."""
    sys.stdout.write(json.dumps({"jaxdist_host": socket.gethostname(), **fields}) + "\n")
    sys.stdout.flush()


def is_running(job: Path) -> bool:
    """Whether a job holds its lock, which also a crash and a reboot release."""
    if not (job / "lock").exists():
        return False
    with (job / "lock").open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def send_status(job: Path) -> None:
    """Says whether a job runs or how it has ended. Its exit code is None if the host has lost it."""
    if not (job / "job.json").exists():
        send(job=None)
        return

    status = json.loads((job / "job.json").read_text())
    status["is_running"] = is_running(job)
    status["exit_code"] = None
    if (job / "exit_code").exists():
        status["exit_code"] = int((job / "exit_code").read_text())
    status["has_outputs"] = (job / "outputs").exists()
    status["is_stopped"] = (job / "stopped").exists()
    status["is_closed"] = (job / "closed").exists()
    send(job=status)


def start(job_id: str, version: str, folder: str, command: list[str]) -> None:
    """Starts a job in a folder below the home folder, unless one with this id has been started before."""
    job = JOBS / job_id
    JOBS.mkdir(exist_ok=True)
    with (JOBS / "starting").open("w") as starting:
        fcntl.flock(starting, fcntl.LOCK_EX)
        if (job / "job.json").exists():
            return
        if is_running(CURRENT):
            sys.exit(f"another command is running on {socket.gethostname()}")

        job.mkdir(exist_ok=True)
        description = {"id": job_id, "version": version, "folder": folder, "command": command}
        with (job / "lock").open("w") as lock, (job / "output.log").open("w") as log:
            fcntl.flock(lock, fcntl.LOCK_EX)
            write_atomically(job / "job.json", json.dumps(description))
            previous = str(CURRENT.resolve())
            (JOBS / "next").unlink(missing_ok=True)
            (JOBS / "next").symlink_to(job_id)
            (JOBS / "next").replace(CURRENT)
            subprocess.Popen(
                [sys.executable, os.path.abspath(__file__), "supervise", job_id, previous],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[lock.fileno()],
                start_new_session=True,
            )


def supervise(job: Path, previous_job: Path) -> None:
    """Runs the command of a job in the environment of the checkout, and records how it has ended."""
    description = json.loads((job / "job.json").read_text())
    environment = dict(os.environ, PYTHONUNBUFFERED="1", VIRTUAL_ENV=str(CHECKOUT / ".venv"))
    environment["PATH"] = f"{CHECKOUT / '.venv' / 'bin'}:{environment['PATH']}"
    folder = Path.home() / description["folder"]
    environment["PYTHONPATH"] = str(folder)  # A config may import the packages next to it.
    if TOKEN.exists():
        environment["HF_TOKEN"] = TOKEN.read_text().strip()
        TOKEN.unlink()

    if (CHECKOUT / ".venv" / "bin").is_dir():
        process = subprocess.Popen(
            description["command"], cwd=folder, env=environment, start_new_session=True
        )
        write_atomically(job / "pid", str(process.pid))
        code = process.wait()
        if (job / "stopped").exists():
            wait_for_group(process.pid)
        link_outputs(folder, job, previous_job)
    else:
        print("jaxdist is not installed on this host: add the stage install", flush=True)
        code = 127
    # A shell also reports signal n as 128 + n.
    write_atomically(job / "exit_code", str(code if code >= 0 else 128 - code))


def wait_for_group(group: int) -> None:
    """Waits for the children of a stopped command, which may still be saving."""
    deadline = time.monotonic() + SAVE_SECONDS
    with contextlib.suppress(ProcessLookupError, PermissionError):
        while time.monotonic() < deadline:
            os.killpg(group, 0)
            time.sleep(POLL_SECONDS)
        os.killpg(group, signal.SIGKILL)


def link_outputs(folder: Path, job: Path, previous_job: Path) -> None:
    """Links the new files of a folder into `outputs`, with those of the jobs before."""
    # A copied file may keep its time of modification, but never that of its last change of status.
    start_ns = (job / "job.json").stat().st_ctime_ns
    for file in list_files(folder):
        name = file.relative_to(folder)
        is_new = file.lstat().st_ctime_ns > start_ns
        if file.is_symlink():
            if is_new:
                print(f"\nThe link {name} -> {os.readlink(file)} is not fetched.", flush=True)
        elif file.is_file() and (is_new or (previous_job / "outputs" / name).exists()):
            link = job / "outputs" / name
            link.parent.mkdir(parents=True, exist_ok=True)
            os.link(file, link)


def list_files(root: Path) -> Iterator[Path]:
    """Yields the files and links below a folder, without the environment and caches of Python."""
    for folder, subfolders, names in os.walk(root):
        subfolders[:] = [name for name in subfolders if name not in NOT_OUTPUTS]
        links = [name for name in subfolders if Path(folder, name).is_symlink()]
        yield from (Path(folder, name) for name in [*names, *links])


def send_outputs(names: Sequence[str]) -> None:
    """Sends the path of each file that jobs have written at or below some paths."""
    outputs = CURRENT / "outputs"
    for name in names:
        for file in [outputs / name, *list_files(outputs / name)]:
            if file.is_file():
                send(output=str(file.relative_to(outputs)))


def remove_data(folder: Path, names: list[str]) -> None:
    """Removes the files in some subfolders, except those that a job has written."""
    for name in names:
        for file in [*list_files(folder / name)]:
            is_output = (CURRENT / "outputs" / file.relative_to(folder)).exists()
            if not is_output and not file.is_symlink():
                file.unlink(missing_ok=True)


def follow(job: Path) -> None:
    """Sends each line of a job's output with its number until the job ends, and then its status."""
    with (job / "output.log").open(encoding="utf-8", errors="replace") as log:
        number = 0
        line = ""
        while True:
            was_running = is_running(job)
            line += log.readline()
            if line.endswith("\n") or (line and not was_running):
                send(number=number, text=line.rstrip("\n"))
                number += 1
                line = ""
            elif was_running:
                time.sleep(POLL_SECONDS)
            else:
                break
    send_status(job)


def stop(job: Path, *, after_seconds: float) -> None:
    """Unless a job ends by itself in some time, asks it to save and stop, and at last kills it."""
    for seconds, signal_number in (after_seconds, signal.SIGTERM), (SAVE_SECONDS, signal.SIGKILL):
        deadline = time.monotonic() + seconds
        while is_running(job) and (time.monotonic() < deadline or not (job / "pid").exists()):
            time.sleep(POLL_SECONDS)
        if not is_running(job):
            return
        # A second SIGTERM, from a repeated command, would end a run before it has saved.
        if signal_number == signal.SIGTERM and (job / "stopped").exists():
            continue
        (job / "stopped").touch()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(int((job / "pid").read_text()), signal_number)


def write_atomically(file: Path, text: str) -> None:
    """Writes a file that no reader sees half written."""
    unfinished = file.with_suffix(".tmp")
    unfinished.write_text(text)
    unfinished.replace(file)


def main(action: str, *arguments: str) -> None:
    """Carries out an action, and confirms that with a last record.

    These are `status`, `start ID VERSION CACHE FOLDER COMMAND...`, `follow ID`, `stop SECONDS`, `close ID`,
    `list-outputs NAME...` and `remove-data FOLDER NAME...`.
    """
    if action == "status":
        send_status(CURRENT)
    elif action == "start":
        job_id, version, cache, folder, *command = arguments
        os.environ["JAX_COMPILATION_CACHE_DIR"] = os.path.expanduser(cache)
        start(job_id, version, folder, command)
        send_status(JOBS / job_id)
    elif action == "supervise":
        supervise(JOBS / arguments[0], Path(arguments[1]))
        return  # Its output is the log of the job.
    elif action == "follow":
        follow(JOBS / arguments[0])
    elif action == "stop":
        stop(CURRENT, after_seconds=float(arguments[0]))
    elif action == "close":
        with contextlib.suppress(FileNotFoundError):  # The job has never reached this host.
            (JOBS / arguments[0] / "closed").touch()
    elif action == "list-outputs":
        send_outputs(arguments)
    elif action == "remove-data":
        folder, *names = arguments
        remove_data(Path.home() / folder, names)
    else:
        sys.exit(f"{action}: expected an action that main() of {__file__} names")
    send(is_last=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
