"""The devices of a target, for the tests that need the compilers of the extra aot."""

import pytest

import jaxdist as jd


def require_devices(target):
    """Skips a test only if the plugin is not installed, which jaxdist has no part in deciding."""
    is_gpu = target.partition(":")[0] in jd.targets.GPUS
    pytest.importorskip("jax_plugins.xla_cuda13" if is_gpu else "libtpu")
    return jd.targets.devices(target)
