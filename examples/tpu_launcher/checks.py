"""Rejects mistakes before a TPU costs money."""

import argparse
import glob
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from tpu_launcher.files import (
    ROOT,
    USER_FOLDER,
    find_program,
    is_in_checkout,
    is_url,
    list_files_to_send,
    read_hf_token,
)
from tpu_launcher.gcloud import StageFailed

# The number at the end of an accelerator's name counts chips or cores. A host has at most eight of either.
SINGLE_HOST_SIZE = 8
# The runtimes for JAX, from https://cloud.google.com/tpu/docs/runtimes.
BASE_RUNTIME = "tpu-ubuntu2204-base"
RUNTIMES = {
    "v6e": "v2-alpha-tpuv6e",
    "v5p": "v2-alpha-tpuv5",
    "v5litepod": "v2-alpha-tpuv5-lite",
    **dict.fromkeys(("v2", "v3", "v4"), BASE_RUNTIME),
}
INVALID_OPTIONS = 3
# This runs in a process of its own, because the launcher needs nothing but Python.
CHECK_OPTIONS = f"""
import sys
from pathlib import Path
from jaxdist.cli import doctor, train
from jaxdist.errors import Refused
from jaxdist.run.config import command_line, config_file, config_module

build = None if sys.argv[1] == "--train" else config_module.load(Path(sys.argv[1])).experiment
try:
    if build is None:
        command_line.read(doctor.run, sys.argv[1:], program="jaxdist doctor")
    else:
        command = command_line.read_with_config(train.run, sys.argv[1:], program="jaxdist train")
        config_file.check_options(build, sys.argv[1], command.arguments["arguments"])
except Refused as error:
    print(*str(error).split(), file=sys.stderr)
    sys.exit({INVALID_OPTIONS})
"""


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
    if "create" in options.stages:
        check_runtime(options)
        if not options.script:
            check_job_options(options)
    if not options.dry_run and not shutil.which("gcloud"):
        raise SystemExit(
            "gcloud is not on the PATH: install the Google Cloud CLI, or write --dry-run"
        )


def check_runtime(options: argparse.Namespace) -> None:
    """Rejects the runtime of another generation of TPUs, and warns of any other unusual one."""
    expected = RUNTIMES.get(options.accelerator.rpartition("-")[0])
    if expected in (None, options.runtime):
        return
    advice = f"for JAX on {options.accelerator}, write --runtime {expected}"
    if options.runtime in RUNTIMES.values() and options.runtime != BASE_RUNTIME:
        raise SystemExit(f"--runtime {options.runtime} is for other chips: {advice}")
    print(f"# warning: --runtime {options.runtime} may not work: {advice}", file=sys.stderr)


def check_job_options(options: argparse.Namespace) -> None:
    """Parses the options as the hosts will, but loads neither the data nor the model."""
    config = find_program(options.config)
    if not options.rest or not config.is_file():
        return
    folders = filter(None, [str(ROOT), str(config.parent), os.environ.get("PYTHONPATH")])
    environment = {**os.environ, "JAX_PLATFORMS": "cpu", "PYTHONPATH": os.pathsep.join(folders)}
    first_word = "--train" if options.doctor else str(config)
    command = [sys.executable, "-c", CHECK_OPTIONS, first_word, *options.rest]
    result = subprocess.run(
        command, env=environment, capture_output=True, text=True, errors="replace"
    )

    reason = result.stderr.strip().rpartition("\n")[2]
    if result.returncode == INVALID_OPTIONS:
        raise SystemExit(reason)
    if result.returncode:  # The hosts may have packages that this machine lacks.
        print(
            f"# warning: the options after -- cannot be checked here: {reason}",
            file=sys.stderr,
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
                "no disk; write --workdir gs://BUCKET/NAME, or mount one and leave out the stage create"
            )

    if options.spot and not options.doctor and not is_url(options.workdir):
        print(
            "# warning: a preemption deletes the disks of a spot TPU, with all checkpoints there; keep the "
            "run in a bucket, and write --workdir gs://BUCKET/NAME",
            file=sys.stderr,
        )

    if options.doctor:  # Its paths name outputs.
        return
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
