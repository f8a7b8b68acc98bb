"""Moves a session of `pytest -m gpu` from the simulated devices to a GPU."""

import os
import re
from pathlib import Path

import jax
import pytest

TESTS = Path(__file__).resolve().parents[1] / "gpu"
# JAX would also start the plugin for TPUs of the extra `aot`, if it could choose.
PLATFORMS = "cuda,cpu"


def is_requested(config):
    """Whether the session selects only tests for a GPU, as with `-m gpu` or `-m 'gpu and not slow'`."""
    terms = re.split(r"\s+and\s+", config.option.markexpr.strip())
    return "gpu" in terms and not re.search(r"\bor\b", config.option.markexpr)


def configure(config):
    """Chooses the GPU for this process and its children, before JAX has initialized its devices."""
    os.environ["JAX_PLATFORMS"] = PLATFORMS
    jax.config.update("jax_platforms", PLATFORMS)
    # The workers of pytest-xdist share the GPU with each other, and with the processes that they start.
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"
    # Collecting the other tests takes long, and imports packages that these do not need.
    if config.args_source is not pytest.Config.ArgsSource.ARGS:
        config.args = [str(TESTS)]


def require_gpu():
    """Ends the session if JAX finds no GPU, because the tests would pass on the CPU too."""
    try:
        jax.devices("cuda")
    except RuntimeError as error:
        reason = str(error).splitlines()[0]
        raise pytest.UsageError(
            f"-m gpu needs an NVIDIA GPU and the extra cuda ({reason}); to rehearse on the CPU, run "
            "pytest -m '' tests/gpu"
        ) from None
