"""A command hides what other libraries repeat of its errors, and a script keeps its loggers and hooks."""

import logging
import subprocess
import sys

import pytest

from jaxdist.cli import main


@pytest.mark.parametrize(
    ("logger", "error", "is_shown"),
    [
        ("asyncio", ValueError('OUT_OF_RANGE: Error writing "11/0"'), False),
        ("asyncio", ValueError("a bug"), True),
        ("gcsfs", OSError(), False),
        ("gcsfs", None, True),
    ],
)
def test_a_command_hides_only_repeated_errors(logger, error, is_shown, caplog):
    main.main(["--version"])
    logging.getLogger(logger).error("message", exc_info=error)
    assert bool(caplog.messages) == is_shown


FULL_DISK = """
import logging, resource, sys
import jax, numpy as np, pytest
import jaxdist as jd
from jaxdist.cli import main

state = [*map(jax.device_put, np.random.default_rng(0).normal(size=(40, 2**12)))]
jd.checkpoint.save(sys.argv[1], 1, state)
assert sys.unraisablehook is sys.__unraisablehook__ and not logging.getLogger("asyncio").filters

main.main(["--version"])
resource.setrlimit(resource.RLIMIT_FSIZE, (2**10, 2**10))
for _ in range(3):
    with pytest.raises(OSError, match="step 2 was not saved"):
        jd.checkpoint.save(sys.argv[1], 2, state)
"""


@pytest.mark.slow
def test_in_a_command_a_full_disk_gives_one_error_for_many_arrays(tmp_path):
    command = [sys.executable, "-c", FULL_DISK, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert (done.returncode, done.stderr) == (0, "")
