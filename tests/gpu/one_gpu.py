"""What the tests for one GPU share: a small language model, and processes on the device of the test."""

import os

import jax
import numpy as np
import runs
from stand_ins import small_llama

import jaxdist as jd

# A user has none of these variables of conftest.py.
OF_PYTEST = ("NPROC", "XLA_FLAGS", "XLA_PYTHON_CLIENT_PREALLOCATE", "TF_CPP_MIN_LOG_LEVEL")
# A process that reserved most of the GPU would take it from the tests that run at the same time.
ON_DEMAND = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}


def is_rehearsal():
    return jax.default_backend() == "cpu"


def make_environment(**more):
    """The variables for a process on the device of this test, in addition to those of `runs.environment`."""
    if is_rehearsal():
        return more

    # The libraries of CUDA may be found through any variable.
    inherited = {name: value for name, value in os.environ.items() if name not in OF_PYTEST}
    folders = filter(None, [str(runs.ROOT), os.environ.get("PYTHONPATH")])
    return inherited | {"PYTHONPATH": os.pathsep.join(folders)} | more


def make_text_task(dtype=None, **options):
    """Two workers train a Llama whose attention cuDNN can compute in 16 bits."""
    model = small_llama.MODEL.clone(context=64, layers=1, width=128, hidden=128, dtype=dtype)
    return jd.tasks.text(2, model=model, batch_size=2, test_windows=2, **options)


def flatten(tree):
    """All numbers of a pytree as one vector of float64."""
    return np.concatenate([np.asarray(x, np.float64).ravel() for x in jax.tree.leaves(tree)])


def measure_error(actual, expected):
    """The distance between two pytrees, relative to the norm of the second one."""
    return np.linalg.norm(flatten(actual) - flatten(expected)) / np.linalg.norm(flatten(expected))
