"""A program imports and runs only the parts of jaxdist that it uses."""

import subprocess
import sys

import pytest
import runs

EXECUTE = """
import sys, numpy as np, optax, jaxdist as jd

trainer = jd.execute(jd.all_reduce(optax.sgd(1.0)), lambda w, x, key: ((w * x).sum(), {}), workers=2)
trainer.step(trainer.init(np.float32(0)), np.float32([[1], [3]]))
print(*sys.modules)
"""
TRAIN = """
import sys
from jaxdist.cli.main import main

assert main(["train", sys.argv[1], "--workdir", sys.argv[2], "--steps", "2"]) == 0
print(*sys.modules)
"""


def imported(program, *arguments):
    """The modules of jaxdist that a program has imported at its end, without the prefix."""
    command = [sys.executable, "-c", program, *map(str, arguments)]
    done = subprocess.run(
        command, env=runs.environment(), capture_output=True, text=True, check=True
    )
    names = done.stdout.splitlines()[-1].split()
    return {name.removeprefix("jaxdist.") for name in names if name.startswith("jaxdist.")}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_execute_imports_neither_the_supervisor_nor_the_file_readers():
    packages = {part for name in imported(EXECUTE) for part in name.split(".")[:2]}
    assert "execution" in packages
    assert not packages & {"supervise", "readers", "run", "sites", "checkpoint", "tasks", "cli"}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_a_plain_run_imports_nothing_of_cross_site_training_but_its_settings(tmp_path):
    modules = imported(TRAIN, runs.small(tmp_path), tmp_path / "run")
    assert "run.loop.training_loop" in modules
    # `Experiment.joint` has the type `Joint`, which checks its keys.
    assert {x for x in modules if "sites" in x.split(".")} == {
        "sites",
        "sites.settings",
        "sites.sealing",
        "sites.signing",
        "sites.key_files",
    }
