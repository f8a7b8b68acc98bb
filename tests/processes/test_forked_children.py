"""A process that is forked during a run, as by a data loader, does not keep the run from ending."""

import subprocess
import sys

import pytest

PROGRAM = """
import multiprocessing, sys, time
from pathlib import Path
from jaxdist.processes import signals
from jaxdist.storage import file_lock, scratch

lock = Path(sys.argv[1], "lock")
child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[20], daemon=True)
with file_lock.hold_lock(lock, folder=lock.parent), scratch.create_folder(), signals.stop_requested(print):
    child.start()
child.join(0.2)
print(child.is_alive(), file_lock.is_free(lock))
child.kill()
"""


@pytest.mark.medium
@pytest.mark.processes
def test_a_forked_process_is_not_waited_for_and_holds_no_lock(tmp_path):
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, str(tmp_path)], text=True)
    assert output.split() == ["True", "True"]
