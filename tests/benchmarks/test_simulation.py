"""The simulators of the federated benchmark get one job, and a failure or a disagreement is not hidden."""

import os
from unittest import mock

import pytest

from benchmarks.accelerators import simulation
from jaxdist.errors import Refused


@pytest.fixture(autouse=True)
def own_environment():
    with mock.patch.dict(os.environ):
        yield


def test_accuracies_that_disagree_are_an_error():
    simulation.check_accuracies({"jaxdist": 0.70, "jax": 0.72, "pfl": 0.69})
    for accuracy in (0.66, float("nan")):
        with pytest.raises(Refused, match="has reached an accuracy"):
            simulation.check_accuracies({"jaxdist": 0.70, "jax": 0.72, "pfl": accuracy})


@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_a_simulator_is_timed_by_its_evaluations_unless_it_fails(tmp_path, monkeypatch, capsys):
    (tmp_path / "simulation_by_stub.py").write_text(
        "import sys\nopen('evaluations.jsonl', 'w').write('[1, 0.2]\\n[3, 0.5]\\n')\n"
        "sys.exit(sys.argv[2] or None)"
    )
    monkeypatch.setattr(simulation, "PROGRAMS", tmp_path)
    stub = simulation.Simulator("stub", "stub", "os", [[""]])
    assert simulation.run_simulator(stub, tmp_path)[2:] == (0.2, 0.5)
    assert simulation.run_simulator(stub._replace(processes=[["broken"]]), tmp_path) is None
    assert "broken" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_jaxdist_and_hand_written_jax_learn_the_synthetic_images(monkeypatch):
    monkeypatch.setattr(
        simulation, "TOLERANCE", 1
    )  # After ten rounds the models are still learning.
    table = simulation.measure(
        data="synthetic",
        rounds=10,
        cohort_size=2,
        test_images=200,
        only=("jaxdist", "jax_products"),
    )
    accuracies = [float(line.split("|")[-2]) for line in table.splitlines()[2:]]
    assert len(accuracies) == 2
    assert min(accuracies) > 0.4
