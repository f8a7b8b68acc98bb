"""What `jaxdist train` and `jaxdist check` print about a task of the user."""

import re

import pytest
import runs

from jaxdist.cli import main

pytestmark = pytest.mark.medium

SOURCE = """
import optax
import jaxdist as jd

def experiment():
    columns = [f"x{number}: numbers" for number in range(30)]
    task = jd.tasks.digits(2)._replace(evaluations={}, read=columns)
    return jd.Experiment(algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, workers=2, steps=3)
"""


@pytest.fixture
def config(tmp_path):
    file = tmp_path / "without_evaluation.py"
    file.write_text(SOURCE)
    return str(file)


@pytest.mark.slow
def test_a_run_without_an_evaluation_ends_with_its_loss(config, tmp_path, capsys):
    assert main.main(["train", config, "--workdir", str(tmp_path / "run")]) == 0
    printed = re.search(r"last training loss +(\S+)", capsys.readouterr().out)[1]
    assert printed == f"{runs.lines(tmp_path / 'run')[-1]['loss']:.4f}"


def test_check_lists_every_column(config, capsys):
    assert main.main(["check", config]) == 0
    assert capsys.readouterr().out.count(": numbers") == 30
