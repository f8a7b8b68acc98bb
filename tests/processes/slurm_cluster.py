"""A SLURM cluster of two nodes on this host, each with a network, a name and process numbers of its own.

What it writes is in one folder, nothing listens outside of its networks, and everything that runs on a node
ends with the first process there.
"""

import contextlib
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import runs

NODES = {"node0": "10.98.0.1", "node1": "10.98.0.2"}
PROGRAMS = ("ip", "unshare", "nsenter", "munged", "slurmctld", "slurmd", "srun", "sbatch")
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
CONF = """
ClusterName=jaxdist
SlurmctldHost=node0
SlurmUser=root
AuthType=auth/munge
# A job that is requeued waits for so many seconds; by default for two minutes.
AuthInfo=socket={folder}/own/munge,cred_expire=5
StateSaveLocation={folder}/own
SlurmctldPidFile={folder}/own/slurmctld.pid
SlurmctldLogFile={folder}/own/slurmctld.log
SlurmdSpoolDir={folder}/own
SlurmdPidFile={folder}/own/slurmd.pid
SlurmdLogFile={folder}/own/slurmd.log
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=sched_interval=2,batch_sched_delay=0
MpiDefault=none
KillWait=5
NodeName=node[0-1] CPUs=2 RealMemory=1000
PartitionName=all Nodes=ALL Default=YES
"""
# The first process of a node, $1, in the folder $0. Each node has its own folder at the same place.
NODE = r"""
set -e
hostname "$1"
mount --bind "$0/hosts" /etc/hosts
mount --bind "$0/$1" "$0/own"
cd "$0/own"
munged --force --key-file="$0/munge.key" --socket="$PWD/munge" --pid-file="$PWD/munged.pid" \
  --seed-file="$PWD/munged.seed" --log-file="$PWD/munged.log"
until ip -brief address | grep --quiet 10.98; do sleep 0.1; done
[ "$1" != node0 ] || slurmctld
slurmd -D
"""


class Cluster(NamedTuple):
    """Its folder, and the first process of each node."""

    folder: Path
    first: dict[str, int]

    def run(self, *words: str, node: str = "node0", check: bool = True) -> str:
        """The output of a command on a node, started in the folder of the cluster."""
        inside = ["nsenter", f"--target={self.first[node]}", "--all", f"--wdns={self.folder}"]
        done = subprocess.run(
            [*inside, *words],
            env={**environment(self.folder), "PYTHONPATH": str(runs.ROOT), "JAX_PLATFORMS": "cpu"},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0 or not check, done.stderr
        return done.stdout


def environment(folder: Path) -> dict[str, str]:
    keep = {"HOME": os.environ["HOME"]} if "HOME" in os.environ else {}
    return {**keep, "PATH": f"{folder}/bin:{PATH}", "SLURM_CONF": f"{folder}/slurm.conf"}


@contextlib.contextmanager
def started(folder: Path) -> Iterator[Cluster]:
    """The cluster, with both nodes idle; it ends with the block."""
    write_files(folder)
    nodes = []
    try:
        apart = ["--net", "--uts", "--mount", "--pid", "--mount-proc", "--kill-child"]
        for node in NODES:
            with (folder / f"{node}.log").open("w") as log:
                command = ["unshare", *apart, "bash", "-c", NODE, str(folder), node]
                nodes.append(
                    subprocess.Popen(command, env=environment(folder), stdout=log, stderr=log)
                )
        first = [int(runs.until(lambda p=process: children(p.pid))[0]) for process in nodes]
        cluster = Cluster(folder, dict(zip(NODES, first, strict=True)))
        connect(cluster.first)
        idle = ("sinfo", "--noheader", "--Node", "--format=%t")
        runs.until(lambda: cluster.run(*idle, check=False).split() == ["idle"] * len(NODES))
        yield cluster
    finally:
        for process in nodes:
            process.kill()
            process.wait()


def write_files(folder: Path) -> None:
    for name in ("bin", "own", *NODES):
        (folder / name).mkdir()
    jaxdist = folder / "bin" / "jaxdist"
    jaxdist.write_text(f'#!/bin/sh\nexec {sys.executable} -m jaxdist "$@"\n')
    jaxdist.chmod(0o755)
    lines = [f"{address} {node}\n" for node, address in NODES.items()]
    (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
    (folder / "slurm.conf").write_text(CONF.format(folder=folder))
    key = folder / "munge.key"
    key.touch(mode=0o600)
    key.write_bytes(secrets.token_bytes(128))


def children(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()


def connect(first: dict[str, int]) -> None:
    """Lays a cable between the networks of the nodes."""
    ends = [f"jd{pid}" for pid in first.values()]
    run("ip", "link", "add", ends[0], "type", "veth", "peer", ends[1])
    for (node, pid), end in zip(first.items(), ends, strict=True):
        run("ip", "link", "set", end, "netns", str(pid))
        inside = ("nsenter", f"--target={pid}", "--net", "ip")
        run(*inside, "address", "add", f"{NODES[node]}/24", "dev", end)
        for device in ("lo", end):
            run(*inside, "link", "set", device, "up")


def run(*words: str) -> None:
    subprocess.run(words, check=True, capture_output=True)
