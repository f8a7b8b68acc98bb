"""A pod whose package `kubernetes` may not ask about other pods."""

import pytest
import runs

pytestmark = [pytest.mark.processes, pytest.mark.slow]
# What the package does in a pod without a token; nothing is connected to.
WITHOUT_TOKEN = """
class ConfigException(Exception):
    pass

class config:
    def load_incluster_config():
        raise ConfigException("Service token file does not exist.")
"""


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({}, 0),
        ({"JOB_COMPLETION_INDEX": "0", "JAX_NUM_PROCESSES": "1"}, 0),
        ({"JOB_COMPLETION_INDEX": "0"}, 2),
    ],
    ids=["a pod", "the only one of an Indexed Job", "one of an Indexed Job"],
)
def test_a_pod_trains_alone_unless_it_may_have_others(tmp_path, more, expected):
    (tmp_path / "kubernetes.py").write_text(WITHOUT_TOKEN)
    pod = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "PYTHONPATH": f"{tmp_path}:{runs.ROOT}"}
    given = ("train", runs.small(tmp_path), "--workdir", str(tmp_path / "run"), "--steps", "4")
    code, out, err = runs.ended(runs.start(*given, **pod, **more))
    assert code == expected, err
    if expected:
        (line,) = err.splitlines()
        assert "Service token file does not exist" in line
        assert "set JAX_COORDINATOR_ADDRESS" in line
    else:
        assert "fresh run: step 0 of 4, 4 workers on 1 x cpu" in out


def test_a_pod_of_an_indexed_job_without_the_package_is_rejected(tmp_path):
    """JAX only warns, and each pod would train a model of its own."""
    (tmp_path / "kubernetes.py").write_text("raise ModuleNotFoundError('kubernetes')")
    pod = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "PYTHONPATH": f"{tmp_path}:{runs.ROOT}"}
    given = ("train", runs.small(tmp_path), "--workdir", str(tmp_path / "run"), "--steps", "4")
    code, _, err = runs.ended(runs.start(*given, **pod, JOB_COMPLETION_INDEX="1"))
    assert code == 2
    (line,) = err.splitlines()
    assert "pip install kubernetes" in line
    assert "JAX_NUM_PROCESSES=1" in line
