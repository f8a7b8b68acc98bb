"""The stages of a job on TPUs, from the request to the deletion."""

import argparse
import contextlib
import itertools
import json
import os
import secrets
import shlex
import tarfile
import tempfile
import time
from pathlib import Path

from tpu_launcher.checks import (
    check_same_tpu,
)
from tpu_launcher.files import (
    ARCHIVE,
    CHECKOUT,
    ROOT,
    TOKEN,
    add_commit,
    choose_remote_folder,
    digest_files,
    is_url,
    list_files_to_send,
    make_remote_command,
    read_hf_token,
)
from tpu_launcher.gcloud import JOB_PROGRAM, StageFailed, Tpu, TpuLost, note
from tpu_launcher.jobs import Job, Transcript, describe_failure, find_same_job, is_running

POLL_SECONDS = 30
RECONNECTIONS = 20
# After one host has failed, the others get this long to end by themselves.
FAILURE_SECONDS = 60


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
        self.is_new = False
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
        command += [f"--runtime-version={options.runtime}", *add_own_flags(options)]
        if options.spot:
            command.append("--spot")
        self.tpu.run(command)
        self.is_new = True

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
                f"the TPU is {state}, for example after a preemption, or because its request has expired: "
                "run this command with --stages delete, and then as before"
            )
        return state

    def install(self) -> None:
        """Installs the checkout on all hosts."""
        if self._is_attached():
            return
        self._send_code()
        python = shlex.quote(self.options.python)
        packages = shlex.join(["-e", ".[tpu,stores,pretrained]", "gcsfs", *self.options.packages])
        # The Python of Ubuntu 22.04 is too old, so uv downloads a current one.
        steps = (
            f"cd {CHECKOUT} && python3 -m pip install --quiet --upgrade --target .uv uv && "
            f".uv/bin/uv venv --seed --clear --managed-python --python {python} .venv && "
            f".venv/bin/pip install --quiet -c constraints.txt {packages}"
        )
        # If gcloud repeats the command, the lock makes it wait for the first installation.
        self.tpu.run_on_hosts(f"exec 9>jaxdist-install.lock && flock 9 && {steps}")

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
        self.tpu.run_on_hosts(shlex.join(["rm", "-f", *links]))

    def train(self) -> None:
        """Starts the job on each host that has not had it yet, and shows its output until it has ended."""
        is_attached = self._is_attached()
        if not is_attached:
            self._send_code()
        job_id = self.attached_id or time.strftime(f"%Y%m%d-%H%M%S-{secrets.token_hex(2)}")
        if not is_attached or any(not job or job["id"] != job_id for job in self.jobs.values()):
            self._send_token()
            cache = self.options.compilation_cache or "~/jaxdist-compiled"
            self._update_jobs("start", job_id, self.version, cache, self.folder, *self.command)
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

    def _follow_once(self, job_id: str, transcript: Transcript) -> None:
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
        self._update_jobs("status")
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
        """Copies the log, a run folder on a disk, and the files that a script or the doctor has written."""
        options = self.options
        if not self._has_followed:
            if not self._is_active():
                if is_url(options.workdir):
                    return
                raise StageFailed(f"{options.name} is not active, so its disks cannot be read")
            self._ask_hosts()
            if "delete" in options.stages and any(map(is_running, self.jobs.values())):
                note("stopping the job, so that it saves its work before the TPU is deleted")
                self.stop()
            self.fetch_log()

        if options.workdir and not is_url(options.workdir) and not options.doctor:
            folder = os.path.join(self.folder, options.workdir)
            if not options.script or os.path.isabs(folder):
                self.tpu.download(folder, self._prepare_target(Path(folder).name))
        if not (options.script or options.doctor):
            return

        self._ask_hosts()
        jobs = [job for job in self.jobs.values() if job]
        if any(map(is_running, jobs)):
            note(
                "the job is still running; its files can be fetched when it has ended or was stopped"
            )
            return
        if not any(job["has_outputs"] for job in jobs):
            note("the job has left no file in its working directory")
            return
        outputs = f"jaxdist-jobs/{jobs[0]['id']}/outputs"
        self.tpu.run_on_hosts(f"mkdir -p {outputs}")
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
                    add_commit(archive)
            self.tpu.upload(Path(folder, ARCHIVE), "")
        unpack = f"mkdir -p {CHECKOUT} && tar --touch -xzf {ARCHIVE} -C {CHECKOUT}"
        self.tpu.run_on_hosts(unpack)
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


def add_own_flags(options: argparse.Namespace) -> list[str]:
    """The user's flags for the request, with this script's label, and a time limit unless they have one."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--labels", action="append", default=["created-by=jaxdist"])
    known, flags = parser.parse_known_args(options.create_flags)
    if not any(flag.startswith("--valid-until") for flag in flags):
        flags.append(f"--valid-until-duration={options.valid_for}")
    return [f"--labels={','.join(known.labels)}", *flags]


def describe_what_is_left(pipeline: Pipeline) -> str:
    """Says what the user still has to do after a failure."""
    if set(pipeline.options.stages) == {"fetch"} and not is_url(pipeline.options.workdir):
        return (
            "To get the results, run this command with --stages fetch once all hosts answer, or copy "
            f"{pipeline.folder} from one of them with gcloud compute tpus tpu-vm scp --recurse --worker=N."
        )
    if pipeline.is_deleted or set(pipeline.options.stages) == {"fetch"}:
        return "To get the results, run this command with --stages fetch."
    if set(pipeline.options.stages) == {"delete"}:
        return "If it is NOT_FOUND, the TPU is gone. Otherwise it still costs money: try again."
    if pipeline.is_new and not any(pipeline.jobs.values()):
        return "The TPU is not deleted, and costs money until you run this command with --stages delete."
    return (
        "The TPU is not deleted, and costs money until you run this command with --stages fetch delete, or "
        "with --stages delete, which discards what is on its disks. If a host did not answer, first try the "
        "same command again."
    )
