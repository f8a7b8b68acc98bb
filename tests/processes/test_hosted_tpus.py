"""A TPU of Kaggle or Colab is one host, on which every entry point starts without a coordinator."""

import jax
import pytest
import runs

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.processes import coordinator

# The first variable is from Kaggle's tpu/Dockerfile. The others are those that users report of a session.
KAGGLE = {"TPU_PROCESS_ADDRESSES": "local", "TPU_SKIP_MDS_QUERY": "1", "TPU_WORKER_ID": "0"}
COLAB = {
    "COLAB_TPU_1VM": "1",
    "TPU_ACCELERATOR_TYPE": "v5e-1",
    "TPU_HOST_BOUNDS": "1,1,1",
    "TPU_SKIP_MDS_QUERY": "1",
    "TPU_WORKER_HOSTNAMES": "localhost",
    "TPU_WORKER_ID": "0",
}
ENTRY_POINTS = {
    "initialize": lambda folder: jd.processes.initialize(),
    "doctor": lambda folder: main.main(
        ["doctor", "--use-accelerators", "--report", str(folder / "report.md")]
    ),
    "train": lambda folder: main.main(
        ["train", runs.small(folder), "--steps", "1", "--workdir", str(folder / "run")]
    ),
}


@pytest.fixture
def connections(monkeypatch):
    """The calls with which JAX would look for other hosts."""
    calls = []
    monkeypatch.setattr(jax.distributed, "initialize", lambda **options: calls.append(options))
    return calls


@pytest.mark.parametrize("variables", [KAGGLE, COLAB], ids=["kaggle", "colab"])
@pytest.mark.parametrize(
    "entry", ["initialize", "doctor", pytest.param("train", marks=pytest.mark.medium)]
)
def test_a_hosted_session_looks_for_no_other_host(
    entry, variables, connections, monkeypatch, tmp_path
):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert not ENTRY_POINTS[entry](tmp_path)
    assert connections == []


@pytest.mark.parametrize(
    "variables",
    [
        {"TPU_WORKER_HOSTNAMES": "first,second"},
        {"TPU_PROCESS_ADDRESSES": "localhost:8476,localhost:8477"},
        {"TPU_PROCESS_ADDRESSES_PATH": "addresses.txt"},
        {"MEGASCALE_NUM_SLICES": "2"},
        {"SLURM_STEP_NUM_TASKS": "2"},
        {"JAX_COORDINATOR_ADDRESS": "first:8476"},
    ],
    ids=lambda variables: next(iter(variables)),
)
def test_a_host_that_may_have_others_looks_for_them(variables, connections, monkeypatch):
    for name, value in (COLAB | variables).items():
        monkeypatch.setenv(name, value)
    coordinator.join()
    assert len(connections) == 1
