"""Finished runs go on with more steps in their folders, and a finished sweep takes a new baseline."""

import csv
import dataclasses
import runpy

import pytest
import runs

import jaxdist as jd
from jaxdist.cli import main

pytestmark = pytest.mark.medium

SCHEDULED = runs.SMALL.replace("sgd(rate,", "sgd(optax.linear_schedule(rate, 0.0, steps),")
BEFORE = runs.SMALL.replace("topology: int = 4, ", "method: Literal['gossip'] = 'gossip', ")
BEFORE = BEFORE.replace("ring(topology)", "ring(4)").replace(
    "import jax.numpy", "from typing import Literal\nimport jax.numpy"
)
AFTER = BEFORE.replace("['gossip'] = 'gossip'", "['gossip', 'local'] = 'gossip', period: int = 2")
AFTER = AFTER.replace(
    "algorithm=",
    "algorithm=jd.local_sgd(optax.sgd(rate), period=period) if method == 'local' else ",
)


@pytest.fixture
def shell(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(line, code=0):
        assert main.main(line.split()) == code, capsys.readouterr().err
        return "".join(capsys.readouterr())

    return run


@pytest.mark.slow
@pytest.mark.essential
def test_more_steps_give_the_curve_of_a_run_that_had_them_from_the_start(shell, tmp_path):
    runs.small(tmp_path)
    shell("train small.py --steps 10 --workdir grown")
    out = shell("train small.py --steps 20 --workdir grown")
    assert "adjusted after step 10: --steps was 10 and is 20\n" in out
    assert "resuming: step 10 of 20" in out
    assert "a schedule that depends on the steps jumps" not in out
    shell("train small.py --steps 20 --workdir whole")
    assert runs.recorded(tmp_path / "grown") == runs.recorded(tmp_path / "whole")
    assert "20 of 20" in shell("eval grown")
    assert "adjusted" not in shell("train small.py --steps 20 --workdir grown")
    assert "a longer run (--steps was 20" in shell("train small.py --steps 10 --workdir grown", 2)
    assert "--rate was 0.05" in shell("train small.py --steps 30 --rate 0.1 --workdir grown", 2)


@pytest.mark.slow
def test_a_schedule_that_depends_on_the_steps_is_named(shell, tmp_path, standard_promotion):
    (tmp_path / "small.py").write_text(SCHEDULED)
    shell("sweep small.py --seeds 2 --steps 4 --workdir paper")
    out = shell("sweep small.py --seeds 2 --steps 8 --workdir paper", 2)
    assert "--steps was 4 and is 8, so a schedule that depends on them would jump" in out
    shell("sweep small.py --seeds 2 --steps 8 --workdir paper --resume overwrite")
    assert jd.load_model(tmp_path / "paper" / "seed=1").step == 8


def test_a_script_resumes_with_more_steps(tmp_path):
    experiment, lines = runpy.run_path(runs.small(tmp_path))["experiment"](steps=3), []
    jd.train(experiment, tmp_path / "run", log=lines.append)
    longer = dataclasses.replace(experiment, steps=5)
    assert jd.train(longer, tmp_path / "run", log=lines.append).step == 5
    assert [line["step"] for line in runs.lines(tmp_path / "run")] == [1, 2, 3, 4, 5]
    assert any("steps was 3 and is 5" in line for line in lines)


@pytest.mark.slow
def test_a_new_baseline_joins_a_finished_sweep_which_then_resumes(shell, tmp_path):
    config = tmp_path / "study.py"
    config.write_text(BEFORE)
    shell("sweep study.py --set method=gossip --seeds 1 --steps 10 --workdir paper")
    first = runs.lines(tmp_path / "paper" / "method=gossip,seed=0")
    config.write_text(AFTER)
    both = "sweep study.py --set method=gossip,local --seeds 2 --workdir paper"
    out = shell(f"{both} --steps 10")
    assert "1 of 4 runs are complete already" in out
    assert "changed" not in out + shell("compare paper")
    with (tmp_path / "report.csv").open() as file:
        seeds = {row["run"]: row["runs"] for row in csv.DictReader(file)}
    assert seeds == {"method=gossip": "2", "method=local": "2"}

    out = shell(f"{both} --steps 20")
    assert out.count("--steps was 10 and is 20\n") == 4
    assert "changed" not in out
    lines = runs.lines(tmp_path / "paper" / "method=gossip,seed=0")
    assert lines[:10] == first
    assert [line["step"] for line in lines] == [*range(1, 21)]

    config.write_text(AFTER.replace("momentum=0.9", "momentum=0.5"))
    assert "again with --resume overwrite" in shell(f"{both} --steps 20", 2)
