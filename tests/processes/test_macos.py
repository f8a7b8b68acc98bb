"""Launching, training and loading data work without the calls that only Linux has."""

import os
import re
import signal
import subprocess
import sys

import psutil
import pytest
import runs
from stand_ins import macos
from support.source_tree import python_files

pytestmark = [pytest.mark.processes, pytest.mark.fresh_interpreter]


@pytest.fixture
def variables(tmp_path):
    macos.install(tmp_path)
    return {"PYTHONPATH": f"{tmp_path}{os.pathsep}{runs.ROOT}"}


def test_one_module_has_all_calls_that_only_linux_has():
    names = [name for names in [*macos.MISSING.values(), macos.MISSING_IN_LIBC] for name in names]
    pattern = re.compile(rf"\b({'|'.join(names)})\b")
    users = [path for path, text in python_files("jaxdist").items() if pattern.search(text)]
    assert users == ["jaxdist/utils/linux.py"]


@pytest.mark.medium
def test_no_process_outlives_a_killed_launcher_even_if_it_is_stopped(variables, tmp_path):
    script = f"echo $$ >{tmp_path}/$JAX_PROCESS_ID.pid; exec sleep 300"
    launcher = runs.start("launch", "--processes", "2", "--", "sh", "-c", script, **variables)
    files = [tmp_path / f"{number}.pid" for number in range(2)]
    runs.until(lambda: all(file.exists() and file.read_text() for file in files), job=launcher)
    family = psutil.Process(launcher.pid).children(recursive=True)
    os.kill(int(files[0].read_text()), signal.SIGSTOP)
    launcher.kill()
    runs.until(lambda: not any(runs.alive(process.pid) for process in family))
    launcher.communicate()


@pytest.mark.slow
def test_two_launched_processes_train_and_save_in_a_folder_with_brackets(variables, tmp_path):
    folder = tmp_path / "seeds[1]"
    train = ["train", runs.small(tmp_path), "--steps", "4", "--workdir", str(folder)]
    code, _, errors = runs.ended(
        runs.start("launch", "--processes", "2", "--", *train, **variables)
    )
    assert code == 0, errors
    assert runs.status_rows(folder)["last checkpoint"].startswith("step 4")


PHOTOGRAPHS = """
from PIL import Image
import jaxdist as jd

Image.new("RGB", (40, 40)).save("a.png")
jd.data.photographs.read(["a.png"], side=32)
"""
LOADER = """
import torch
import jaxdist as jd

rows = torch.utils.data.TensorDataset(torch.zeros(64, 2))
loader = torch.utils.data.DataLoader(rows, batch_size=8, num_workers=1, generator=torch.Generator())
stream = jd.data.from_torch(loader, workers=2)
for step in range(4):
    stream.batch(step)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "package"),
    [(PHOTOGRAPHS, "PIL"), pytest.param(LOADER, "torch", marks=pytest.mark.interop)],
    ids=["photographs", "loader"],
)
def test_a_script_loads_its_data_and_ends(program, package, variables, tmp_path):
    pytest.importorskip(package)
    options = {"cwd": tmp_path, "env": runs.environment(**variables), "timeout": 300}
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, **options
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
