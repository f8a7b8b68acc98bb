"""A stand-in for gcloud that really runs its commands, with a home folder on this machine for each host.

    python gcloud.py FOLDER      writes FOLDER/bin/gcloud, whose state is in FOLDER

Like gcloud, it runs a command on all hosts at once, and repeats it on a host whose ssh has failed. pip and uv
install nothing: the environment of a host runs the Python of the tests. The processes of the hosts connect
over loopback. The bucket gs://NAME is the folder FOLDER/buckets/NAME, for `gcloud storage` only.

These files in FOLDER plant faults:

    drop     each line is a word; the next ssh command with that word loses its connection after 0.5 s
    skip     each line is a word; the next ssh command with that word skips the last host, and succeeds
    states   each line is a state of the TPU; `describe` takes one at a time, and keeps the last
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# Runs a script, to which this machine has the name of its host.
AS_HOST = """import os, runpy, socket, sys
socket.gethostname = lambda: os.environ["HOSTNAME"]
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")"""
SHIMS = {
    "python3": f"""if [ "$2" = pip ]; then mkdir -p .uv/bin && cp "$SHIMS/uv" .uv/bin; exit; fi
exec '{sys.executable}' -S -c '{AS_HOST}' "$@" """,
    "uv": 'rm -rf .venv && mkdir -p .venv/bin && cp "$SHIMS/pip" "$SHIMS/python" "$SHIMS/jaxdist" .venv/bin',
    "pip": 'echo "$@" >>"$HOME/installed"',
    "python": f"""exec '{sys.executable}' "$@" """,
    "jaxdist": f"""exec '{sys.executable}' -m jaxdist "$@" """,
}


def install(folder):
    """Writes the programs, and returns the folder to put on the PATH."""
    gcloud = f"""GCLOUD_STATE='{folder}' exec '{sys.executable}' -S '{__file__}' "$@" """
    programs = {folder / "shims" / name: code for name, code in SHIMS.items()}
    for file, code in {**programs, folder / "bin" / "gcloud": gcloud}.items():
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"#!/bin/sh\n{code}\n")
        file.chmod(0o755)
    return folder / "bin"


def read_calls(folder):
    """The arguments of all calls so far."""
    return [json.loads(line) for line in (folder / "calls").read_text().splitlines()]


def kill_jobs(folder):
    """Ends what runs on the hosts."""
    for file in folder.glob("hosts/*/jaxdist-jobs/2*/pid"):
        if not file.with_name("exit_code").exists():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(int(file.read_text()), signal.SIGKILL)


def take_line(file, wanted):
    """Removes the first line of a file for which `wanted(line)` holds, and returns it."""
    lines = file.read_text().splitlines() if file.exists() else []
    line = next(filter(wanted, lines), None)
    if line is not None:
        lines.remove(line)
        file.write_text("".join(f"{other}\n" for other in lines))
    return line


def create(state, name, flags):
    if (state / "tpu.json").exists():
        sys.exit(f"ERROR: ALREADY_EXISTS: {name}")
    slices = int(flags.get("node-count", 1))
    node = {
        "acceleratorType": flags["accelerator-type"],
        "runtimeVersion": flags["runtime-version"],
        "labels": dict([flags["labels"].split("=")] if "labels" in flags else []),
    }
    spec = (
        {"node": node, "multisliceParams": {"nodeCount": slices}} if slices > 1 else {"node": node}
    )
    (state / "tpu.json").write_text(json.dumps({"tpu": {"nodeSpec": [spec]}}))
    hosts = max(int(flags["accelerator-type"].rpartition("-")[2]) // 8, 1)
    for number in range(slices):
        for worker in range(hosts):
            node_name = name if slices == 1 else f"{name}-{number}"
            (state / "hosts" / f"{node_name}-w-{worker}").mkdir(parents=True)
    with socket.create_server(("127.0.0.1", 0)) as server:
        (state / "port").write_text(str(server.getsockname()[1]))


def describe(state, flags):
    if flags["format"] == "json":
        return print((state / "tpu.json").read_text())
    states = (state / "states").read_text().split() if (state / "states").exists() else ["ACTIVE"]
    if len(states) > 1:
        take_line(state / "states", bool)
    print(states[0])


def select_homes(state, node, flags):
    if flags.get("node") == "all":
        return sorted(state.glob("hosts/*"))
    if flags["worker"] == "all":
        return sorted(state.glob(f"hosts/{node}-w-*"))
    return [state / "hosts" / f"{node}-w-{flags['worker']}"]


def ssh(state, homes, command):
    if take_line(state / "skip", lambda word: word in command):
        homes = homes[:-1]
    drops = take_line(state / "drop", lambda word: word in command)

    def run_on_host(index):
        environment = {
            **os.environ,
            "HOME": str(homes[index]),
            "HOSTNAME": homes[index].name,
            "PATH": f"{state / 'shims'}:/usr/bin:/bin",
            "SHIMS": str(state / "shims"),
        }
        environment.pop("HF_TOKEN", None)
        if len(homes) > 1:
            environment["JAX_COORDINATOR_ADDRESS"] = f"127.0.0.1:{(state / 'port').read_text()}"
            environment |= {"JAX_NUM_PROCESSES": str(len(homes)), "JAX_PROCESS_ID": str(index)}
        shell = ["bash", "-c", command]
        options = {"cwd": homes[index], "env": environment, "stdin": subprocess.DEVNULL}
        if drops:
            subprocess.run(["timeout", "--signal=HUP", "0.5", *shell], **options)
        return subprocess.run(shell, **options).returncode

    with ThreadPoolExecutor(len(homes)) as pool:
        sys.exit(max(pool.map(run_on_host, range(len(homes)))))


def scp(state, source, target, flags):
    node, _, path = (source if ":" in source else target).partition(":")
    for home in select_homes(state, node, flags):
        remote = os.path.join(home, path)
        ends = (remote, target) if ":" in source else (source, remote)
        if subprocess.run(["cp", "-r", *ends]).returncode:
            sys.exit(1)


def main(state, arguments):
    with (state / "calls").open("a") as calls:
        print(json.dumps(arguments), file=calls)
    words = [word for word in arguments if not word.startswith("--")]
    flags = dict(word[2:].partition("=")[::2] for word in arguments if word.startswith("--"))
    if words[:2] == ["storage", "cp"]:
        source = words[2].replace("gs:/", str(state / "buckets"))
        sys.exit(subprocess.run(["cp", "-r", source, words[3]]).returncode)

    action, name, *rest = words[3:]
    if action == "create":
        return create(state, name, flags)
    if not (state / "tpu.json").exists():
        sys.exit(f"ERROR: NOT_FOUND: {name}")
    if words[2:4] == ["tpu-vm", "describe"]:
        endpoints = [{"ipAddress": "127.0.0.1"} for _ in state.glob(f"hosts/{name}-w-*")]
        return print(json.dumps({"networkEndpoints": endpoints}))
    if action == "describe":
        return describe(state, flags)
    if action == "delete":
        kill_jobs(state)
        shutil.rmtree(state / "hosts")
        return (state / "tpu.json").unlink()
    if (state / "states").exists() and (state / "states").read_text().split() == ["SUSPENDED"]:
        sys.exit("ERROR: this TPU has terminal state PREEMPTED")
    if action == "ssh":
        return ssh(state, select_homes(state, name, flags), flags["command"])
    return scp(state, name, rest[0], flags)


if __name__ == "__main__":
    if "GCLOUD_STATE" in os.environ:
        main(Path(os.environ["GCLOUD_STATE"]), sys.argv[1:])
    else:
        install(Path(sys.argv[1]).resolve())
