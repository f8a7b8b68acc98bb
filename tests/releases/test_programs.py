"""Programs, configs and examples of earlier releases run, and give the results that they gave.

Where a result was wrong, and is corrected, its recorded value changes, and the changelog says so.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from cases import essential_if
from interface import STORED

HERE = Path(__file__).parent
PROGRAMS = [
    x for x in sorted(HERE.glob("programs/*/*.py")) if 'print("OK")' in x.read_text("utf-8")
]
IN_CI = ("checkpoints", "own_algorithms")
pytestmark = [pytest.mark.slow, pytest.mark.processes]


def output(*command, folder, program=sys.executable):
    """What a command prints, with the threads that users have and the compiler flags of the tests."""
    environment = {name: x for name, x in os.environ.items() if name != "NPROC"}
    path = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    ran = subprocess.run(
        [program, *map(str, command)],
        cwd=folder,
        env=environment | {"JAX_PLATFORMS": "cpu", "JAXDIST_OFFLINE": "1", "PATH": path},
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


@pytest.mark.fresh_interpreter  # Some programs set JAX's environment variables before they import it.
@pytest.mark.parametrize(
    "program",
    [essential_if(x.stem in IN_CI, x) for x in PROGRAMS],
    ids=lambda x: f"{x.parent.name}-{x.stem}",
)
def test_a_program_runs_as_it_did(program, tmp_path):
    assert output(program, folder=tmp_path).endswith("OK\n")


def test_a_config_of_an_earlier_release_trains_as_it_did(tmp_path):
    config = HERE / "programs" / "bf92eb5" / "old_config.py"
    output("-m", "jaxdist", "train", config, "--workdir", "run", folder=tmp_path)
    last = json.loads((tmp_path / "run" / "metrics.jsonl").read_text("utf-8").splitlines()[-1])
    assert last["step"] == 40
    assert last["loss"] == pytest.approx(0.1645093, rel=1e-4)
    assert last["simulated_seconds"] == pytest.approx(80.008, rel=1e-4)
    assert last["test/accuracy"] == last["test/worst_accuracy"] == 0.953125


@pytest.mark.parametrize("release", [path.stem for path in sorted(STORED.glob("*.json"))])
def test_examples_of_docstrings_print_what_they_printed(release, tmp_path):
    text = output(HERE / "docstring_examples.py", release, folder=tmp_path)
    assert "\n0 of " in f"\n{text}", text


@pytest.mark.parametrize("part", ["runs", "configs", "processes"])
def test_every_command_takes_the_options_that_it_took(tmp_path, part):
    assert output(HERE / "commands.sh", part, program="bash", folder=tmp_path).startswith("OK ")
