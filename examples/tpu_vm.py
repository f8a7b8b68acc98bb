"""Trains a config on TPU slices with gcloud: creates them, trains, fetches the results, deletes them.

    python examples/tpu_vm.py --workdir gs://BUCKET/demo --name demo --zone europe-west4-b \\
        --accelerator v5litepod-8 --runtime v2-alpha-tpuv5-lite --dry-run

Prints every command before running it. With --dry-run it only prints, and needs neither gcloud nor an
account. Read examples/tpu_vm.md first: it fine-tunes a language model on two slices, and explains the costs
and what was not tested.
"""

import argparse
import glob
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

CHECKOUT = "jaxdist-checkout"
# The committed files only, without the outputs of runs.
PACK = "git archive --format=tar.gz --output=jaxdist-checkout.tar.gz HEAD"


def commands(options: argparse.Namespace) -> dict[str, list[list[str]]]:
    """The commands of each stage, in order, as lists of arguments."""
    tpus = ["gcloud", "compute", "tpus"]
    where = [f"--zone={options.zone}"]
    if options.project:
        where.append(f"--project={options.project}")
    queue = [*tpus, "queued-resources"]
    vm, nodes, hosts = [*tpus, "tpu-vm"], f"--node-id={options.name}", ["--worker=all"]
    if options.slices > 1:
        vm, nodes = queue, f"--node-count={options.slices}"
        # By default gcloud waits for 64 hosts to finish before it starts the next ones.
        hosts = ["--node=all", "--worker=all", "--batch-size=all"]

    def everywhere(command: str) -> list[str]:
        return [*vm, "ssh", options.name, *where, *hosts, f"--command={command}"]

    python = shlex.quote(options.python)
    create = [
        *queue,
        "create",
        options.name,
        nodes,
        *where,
        f"--accelerator-type={options.accelerator}",
        f"--runtime-version={options.runtime}",
    ]
    if options.spot:
        create.append("--spot")
    train = ["jaxdist", "train", options.config, "--workdir", options.workdir, *options.rest]
    inside = f"cd {CHECKOUT} && . .venv/bin/activate"
    if "://" in options.workdir:
        fetch = ["gcloud", "storage", "cp", "--recursive", options.workdir, options.output]
    else:
        results = [f"{options.name}:{_remote(options.workdir)}", options.output]
        fetch = [*vm, "scp", *results, "--recurse", *where, "--worker=0"]
    return {
        "create": [create],
        "wait": [[*queue, "describe", options.name, *where, "--format=value(state.state)"]],
        "install": [
            shlex.split(PACK),
            [*vm, "scp", "jaxdist-checkout.tar.gz", f"{options.name}:", *where, *hosts],
            everywhere(
                f"mkdir -p {CHECKOUT} && tar -xzf jaxdist-checkout.tar.gz -C {CHECKOUT} && "
                # The Python 3.11 of Ubuntu 22.04 is a release candidate, so uv downloads a current one.
                f"cd {CHECKOUT} && python3 -m pip install --quiet --upgrade --target .uv uv && "
                f".uv/bin/uv venv --seed --clear --managed-python --python {python} .venv && "
                ".venv/bin/pip install --quiet -c constraints.txt '.[tpu,stores,pretrained]' gcsfs"
            ),
        ],
        "data": [
            [*vm, "scp", path, f"{options.name}:{CHECKOUT}/", "--recurse", *where, *hosts]
            for path in options.data
        ],
        "train": [everywhere(f"{inside} && {shlex.join(train)}")],
        "fetch": [["mkdir", "-p", options.output], fetch],
        "delete": [[*queue, "delete", options.name, *where, "--force", "--quiet"]],
    }


def check(options: argparse.Namespace) -> None:
    """Rejects options that would fail only when the TPU already costs money."""
    if options.config.startswith("/") or ".." in options.config.split("/"):
        raise SystemExit(f"--config {options.config}: expected a path inside the checkout")
    if options.slices < 1:
        raise SystemExit(f"--slices {options.slices}: expected 1 or more")
    is_shared = "://" in options.workdir or options.workdir.startswith("/")
    if options.slices > 1 and "train" in options.stages and not is_shared:
        raise SystemExit(
            f"--workdir {options.workdir}: slices share no disk; write --workdir gs://BUCKET/NAME"
        )
    for path in options.data if "data" in options.stages and not options.dry_run else ():
        if not os.path.exists(path):
            raise SystemExit(f"--data {path}: expected a file or a folder on this machine")
    for word in options.rest if "train" in options.stages else ():
        _check_path(word.partition("=")[2] if word.startswith("--") else word, options)


def _check_path(word: str, options: argparse.Namespace) -> None:
    """Reports an argument of the config that names a local file which the hosts will not have there."""
    place = Path(os.path.abspath(word))
    copied = [Path(os.path.abspath(path)) for path in options.data]
    if not word or any(Path(word).is_relative_to(path.name) for path in copied):
        return
    if not os.path.isabs(word) and glob.glob(word):
        listed = subprocess.run(["git", "ls-files", "--", word], capture_output=True)
        if listed.stdout and not word.startswith(".."):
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


def _remote(workdir: str) -> str:
    return workdir if workdir.startswith("/") else f"{CHECKOUT}/{workdir}"


def run(stages: dict[str, list[list[str]]], chosen: list[str], *, dry_run: bool) -> int:
    """Runs the chosen stages in order, and stops at the first failure; returns the exit code."""
    for stage in chosen:
        print(f"# {stage}")
        for command in stages[stage]:
            print(shlex.join(command), flush=True)
            if dry_run:
                continue
            code = _wait(command) if stage == "wait" else subprocess.run(command).returncode
            if code:
                print(f"# {stage} failed with code {code}; the TPU is not deleted", file=sys.stderr)
                return code
    return 0


def _wait(command: list[str]) -> int:
    """Polls every 30 seconds until the TPU is ready or has failed."""
    while True:
        asked = subprocess.run(command, stdout=subprocess.PIPE, text=True)
        state = asked.stdout.strip()
        if asked.returncode or state == "ACTIVE":
            return asked.returncode
        if state in ("FAILED", "SUSPENDING", "SUSPENDED"):
            print(f"# {state}: delete it (--stages delete) and create it again", file=sys.stderr)
            return 1
        print(f"# {state}", flush=True)
        time.sleep(30)


def main(arguments: list[str] | None = None) -> int:
    """Parses the command line, then prints and runs the stages."""
    stages = ("create", "wait", "install", "data", "train", "fetch", "delete")
    parser = argparse.ArgumentParser(
        description=__doc__.splitlines()[0],
        epilog="Arguments after -- are passed to jaxdist train: -- --workers 16",
    )
    parser.add_argument("--name", required=True, help="the name of the queued resource")
    parser.add_argument("--zone", required=True)
    parser.add_argument("--project", help="default: the project of gcloud")
    parser.add_argument("--accelerator", required=True, help="for example v5litepod-8")
    parser.add_argument("--runtime", required=True, help="for example v2-alpha-tpuv5-lite")
    parser.add_argument("--slices", type=int, default=1, help="the number of such slices")
    parser.add_argument(
        "--data",
        nargs="+",
        default=[],
        help="files or folders to copy into the checkout of every host",
    )
    parser.add_argument("--spot", action="store_true", help="cheaper, but may be preempted")
    parser.add_argument("--python", default="3.11", help="the Python to install, 3.11 or newer")
    parser.add_argument("--config", default="configs/digits_gossip.py")
    parser.add_argument(
        "--workdir",
        default="runs/tpu",
        help="the run's folder: gs://BUCKET/NAME, or, for a single host, a path on the VM",
    )
    parser.add_argument("--output", default="runs", help="the local folder for the results")
    parser.add_argument("--stages", nargs="+", choices=stages, default=list(stages))
    parser.add_argument("--dry-run", action="store_true", help="only print the commands")
    given = list(sys.argv[1:] if arguments is None else arguments)
    cut = given.index("--") if "--" in given else len(given)
    options = parser.parse_args(given[:cut])
    options.rest = given[cut + 1 :]
    check(options)
    made = commands(options)
    return run(
        made, [s for s in stages if s in options.stages and made[s]], dry_run=options.dry_run
    )


if __name__ == "__main__":
    sys.exit(main())
