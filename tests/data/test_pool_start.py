"""The processes of a pool start together, and there are no more of them than the memory holds."""

import importlib
from functools import partial

import numpy as np
import pytest

from jaxdist.utils import host_cores, host_memory
from jaxdist.utils.process_pool import ProcessPool

# In a process of the pool, the import returns once three of them have begun it, or else after a long time.
WAITING_MODULE = """
import os, pathlib, time

folder = pathlib.Path(__file__).parent / "importing"
if os.environ.get("JAXDIST_DATA_PROCESSES") == "0":
    (folder / str(os.getpid())).touch()
    deadline = time.monotonic() + 60
    while len(os.listdir(folder)) < 3 and time.monotonic() < deadline:
        time.sleep(0.02)
    if len(os.listdir(folder)) < 3:
        (folder.parent / "alone").touch()

def look_up(table, offset, index):
    return table[index] + offset
"""


@pytest.mark.medium
def test_processes_load_a_large_function_at_the_same_time(monkeypatch, tmp_path):
    (tmp_path / "importing").mkdir()
    (tmp_path / "waiting_module.py").write_text(WAITING_MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    function = partial(importlib.import_module("waiting_module").look_up, np.arange(250_000))
    with ProcessPool(function, processes=3, inherited=(10,)) as pool:
        assert pool.submit(249_999).result() == 250_009
    assert not (tmp_path / "alone").exists()


@pytest.mark.parametrize(
    ("function_mib", "trainings", "expected"), [(0, 1, 16), (64, 1, 8), (0, 4, 4), (4096, 1, 1)]
)
def test_the_pools_of_a_host_take_half_of_its_free_memory(
    monkeypatch, function_mib, trainings, expected
):
    monkeypatch.setattr(host_memory, "available_bytes", lambda: 4 << 30)
    monkeypatch.setenv("OMPI_COMM_WORLD_LOCAL_SIZE", str(trainings))
    assert host_cores.count_fitting_processes(function_mib << 20) == expected
