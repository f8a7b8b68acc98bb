"""Sites that may share a GPU take its memory on demand, and all other processes keep JAX's default."""

import os
import subprocess
import sys

import numpy as np
import pytest
import runs
from cases import sample
from support.pages import blocks

import jaxdist as jd
from jaxdist.processes.gpu_memory import PREALLOCATE, USER_SETTINGS

# JAX starts it like the plugin for CUDA, which reads the variable then.
PLUGIN = f"""
import os

def initialize():
    print("preallocate:", os.environ.get("{PREALLOCATE}"), flush=True)
    os._exit(0)
"""
TRAIN = "-m jaxdist train"
# The page that has the program, and the arguments of Python.
SITES = {
    "two sites": ("sites/two_sites", f"{TRAIN} sites.py --site 0 --file a.npz --folder shared"),
    "own loop": ("sites/site_in_your_loop", "loop.py 0"),
    "slow links": ("sites/slow_links", f"{TRAIN} overlap.py --site 0 --folder shared"),
    "walkthrough": ("start/csv_walkthrough", f"{TRAIN} hospital.py --file a.csv --site 0"),
    "table": (
        None,
        f"{TRAIN} configs/table.py --file a.csv --label ill --site 0 --sites 2 --folder shared",
    ),
    "language": (None, f"{TRAIN} configs/language_model.py --site 0 --sites 2 --folder shared"),
    "NNX loop": (None, "examples/site_in_your_loop.py --site 0"),
}


@pytest.mark.parametrize(
    ("folder", "sites", "variables", "expected"),
    [
        ("shared", 2, {}, "false"),
        ("shared", 1, {}, ""),
        ("memory://shared", 2, {}, ""),
        ("shared", 2, {PREALLOCATE: "true"}, "true"),
        ("shared", 2, {"XLA_CLIENT_MEM_FRACTION": "0.4"}, ""),
    ],
)
def test_only_sites_with_a_local_folder_and_no_setting_of_their_own_change_the_default(
    folder, sites, variables, expected, monkeypatch
):
    for name in USER_SETTINGS:
        monkeypatch.setenv(name, variables.get(name, ""))
    jd.Joint(folder, site=0, sites=sites)
    assert os.environ[PREALLOCATE] == expected


@pytest.mark.medium
@pytest.mark.processes
@pytest.mark.fresh_interpreter
@pytest.mark.parametrize("name", sample(SITES, ["two sites", "own loop"]))
def test_the_sites_of_the_manual_choose_before_jax_starts_its_devices(name, tmp_path):
    page, command = SITES[name]
    for block in blocks((runs.ROOT / "docs" / f"{page}.md").read_text()) if page else ():
        if block.note.startswith("save as "):
            (tmp_path / block.note.removeprefix("save as ")).write_text(block.code)
    for folder in "configs", "examples":
        (tmp_path / folder).symlink_to(runs.ROOT / folder)

    np.savez(tmp_path / "a", x=np.ones((64, 10), np.float32), label=np.zeros(64, np.int32))
    rows = [f"p{number},{number % 70},{number % 3 == 0}" for number in range(300)]
    (tmp_path / "a.csv").write_text("\n".join(["patient,age,ill", *rows]))

    plugins = tmp_path / "plugins"
    (plugins / "jax_plugins").mkdir(parents=True)
    (plugins / "jax_plugins" / "gpu.py").write_text(PLUGIN)

    done = subprocess.run(
        [sys.executable, *command.split()],
        cwd=tmp_path,
        env=runs.environment(PYTHONPATH=f"{runs.ROOT}{os.pathsep}{plugins}"),
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.stdout.endswith("preallocate: false\n"), done.stdout + done.stderr
