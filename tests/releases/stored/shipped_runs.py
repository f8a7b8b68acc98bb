"""Runs of the configs that releases have shipped: python tests/releases/stored/shipped_runs.py

The command takes each release from the git history, and writes `shipped.tar.xz`. Each run in it was killed
before its end. `NAME.jsonl` has the last metrics of the same run when nobody kills it.
The first releases need Python 3.11 with their own dependencies, and the package lazy_loader.
"""

import contextlib
import io
import os
import signal
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
ARCHIVE = HERE / "shipped.tar.xz"
LOANS = "--file loans.csv --label defaulted --by branch --learning-rate 1"
STEP = 200  # Each run was killed after this checkpoint.
SWEEP = f"{LOANS} --steps 20 --workdir sweep --set"
KILLED = """
import runpy, sys
from make_stored import kill_at, manifest_file
step = int(sys.argv.pop(1))
kill_at(step, manifest_file(sys.argv[-1], step))
runpy.run_module("jaxdist", run_name="__main__")
"""


class Shipped(NamedTuple):
    """A run, and the upgrade that the changelog gives for it.

    Attributes:
      release: the commit that has trained it.
      then: its config and its flags.
      now: the same for today. With `edits`, the config is the run's own after these replacements.
      changed: the beginnings of the metrics whose last values the changelog lists as changed.
    """

    release: str
    then: str
    now: str
    edits: tuple[tuple[str, str], ...] = ()
    changed: tuple[str, ...] = ()


RUNS = {
    "overlap": Shipped(
        "bf92eb5",
        "digits_streaming_diloco.py --workers 2 --steps 240",
        "digits_streaming_diloco.py --workers 2 --steps 240",
        edits=(("overlap=overlap", "execution=jd.Execution(overlap=overlap)"),),
        changed=("test/", "consensus"),
    ),
    "compressed": Shipped(
        "357d14c",
        "medicine_compressed.py --steps 240",
        "medicine.py --steps 240 --algorithm compressed",
    ),
    "job": Shipped(
        "b5f7793",
        "digits_joint.py --job 0 --jobs 1 --workers 2 --steps 240 --folder shared",
        "digits_joint.py --site 0 --sites 1 --workers 2 --steps 240 --folder shared",
        edits=(("job", "site"),),
    ),
    "fedavg": Shipped(
        "385db9b", "medicine_fedavg.py --steps 240", "medicine.py --steps 240 --algorithm federated"
    ),
    "method": Shipped(
        "385db9b",
        f"table.py {LOANS} --steps 240 --method gossip",
        f"table.py {LOANS} --steps 240 --algorithm gossip",
    ),
}


def run_release(release, *words):
    """Runs Python with the jaxdist of a release, and returns the exit code."""
    source = Path("releases", release).resolve()
    if not source.exists():
        archive = subprocess.check_output(["git", "archive", release], cwd=HERE.parents[2])
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            files.extractall(source, filter="data")
        # A run would otherwise record the version that is installed.
        project = tomllib.loads((source / "pyproject.toml").read_text("utf-8"))["project"]
        (source / "jaxdist.dist-info").mkdir()
        metadata = f"Name: jaxdist\nVersion: {project['version']}\n"
        (source / "jaxdist.dist-info" / "METADATA").write_text(metadata, "utf-8")
    path = os.pathsep.join([str(source), str(HERE)])
    return subprocess.call([sys.executable, *words], env=os.environ | {"PYTHONPATH": path})


def make():
    """Trains all runs in the working directory, and writes the archive."""
    with tarfile.open(HERE / "data.tar.xz") as data:
        data.extractall(filter="data")
    for name, run in RUNS.items():
        train = f"train releases/{run.release}/configs/{run.then}".split()
        whole = [word.replace("shared", "whole_shared") for word in train]
        assert run_release(run.release, "-m", "jaxdist", *whole, "--workdir", f"whole_{name}") == 0
        last = Path(f"whole_{name}", "metrics.jsonl").read_text("utf-8").splitlines()[-1]
        Path(f"{name}.jsonl").write_text(f"{last}\n", "utf-8")
        killed = run_release(run.release, "-c", KILLED, str(STEP), *train, "--workdir", name)
        assert killed == -signal.SIGKILL

    sweep = f"sweep releases/385db9b/configs/table.py {SWEEP} method=federated,gossip"
    assert run_release("385db9b", "-m", "jaxdist", *sweep.split()) == 0

    def leave_out_caches(file):
        return None if Path(file.name).name in ("compiled", "events", "lock", "run.png") else file

    with tarfile.open(ARCHIVE, "w:xz", preset=9) as archive:
        for name in *RUNS, *(f"{name}.jsonl" for name in RUNS), "shared", "sweep":
            archive.add(name, filter=leave_out_caches)


if __name__ == "__main__":
    os.environ["JAX_HLO_SOURCE_FILE_CANONICALIZATION_REGEX"] = ".*/"
    os.environ.update(JAX_PLATFORMS="cpu", JAXDIST_OFFLINE="1")
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        make()
