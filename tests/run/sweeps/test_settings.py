"""The settings of a sweep: nested options, and seeds that its table and every report group alike."""

import dataclasses
import itertools
import runpy
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from support.recorded_runs import run, save

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.record.run_folder import read_record
from jaxdist.run.reports import seeds
from jaxdist.run.reports.comparison import Run
from jaxdist.run.sweeps import results_table, sweep
from jaxdist.run.sweeps.nested_values import nest_values

NESTED = """
import dataclasses
import jax.numpy as jnp, numpy as np, optax
import jaxdist as jd

@dataclasses.dataclass(frozen=True)
class Optimizer:
    learning_rate: float = 0.1
    is_halved: bool = True

def experiment(*, optimizer: Optimizer = Optimizer(), seed: int = 0) -> jd.Experiment:
    task = jd.tasks.Task(
        init=lambda key: jnp.zeros(()),
        loss_fn=lambda w, batch, key: (jnp.mean((w - batch) ** 2), {}),
        stream=jd.data.Stream(np.ones(2, np.float32), [np.arange(2)], batch_size=2, seed=0),
    )
    rate = optimizer.learning_rate / (1 + optimizer.is_halved)
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(rate)), task=task, steps=2, workers=1, writers=()
    )
"""


@pytest.mark.medium
@pytest.mark.parametrize("caller", ["command", pytest.param("python", marks=pytest.mark.slow)])
def test_a_sweep_sets_nested_options(caller, tmp_path):
    config = tmp_path / "nested.py"
    config.write_text(NESTED)
    folder = tmp_path / "sweep"
    if caller == "command":
        words = ["--set", "optimizer.learning-rate=0.2", "--set", "optimizer.is_halved=True,False"]
        assert main.main(["sweep", str(config), *words, "--workdir", str(folder)]) == 0
    else:
        values = {"optimizer.learning_rate": [0.2], "optimizer.is_halved": [True, False]}
        jd.sweep(runpy.run_path(str(config))["experiment"], folder, values=values, verbose=False)
    results = jd.load_results(folder).set_index("optimizer.is_halved")
    assert results["optimizer.learning_rate"].tolist() == [0.2, 0.2]
    assert results["loss"].to_dict() == pytest.approx({True: 0.8**2, False: 0.6**2})


class Schedule(NamedTuple):
    warmup: int = 0
    peak: float = 0.1


@dataclasses.dataclass(frozen=True)
class Optimizer:
    schedule: Schedule = dataclasses.field(default_factory=Schedule)
    momentum: float = 0.0


DEFAULT_OPTIMIZER = Optimizer()


def configure(*, model, optimizer=DEFAULT_OPTIMIZER, steps=1): ...


def test_nested_values_change_only_their_own_fields():
    values = {"optimizer.schedule.peak": 0.3, "optimizer.momentum": 0.9, "steps": 2}
    expected = {"optimizer": Optimizer(Schedule(0, 0.3), 0.9), "steps": 2}
    assert nest_values(configure, values) == expected
    assert nest_values(lambda **options: None, {"a.b": 1}) == {"a.b": 1}


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("optimizer.rate", "Optimizer has no field rate: write one of schedule, momentum"),
        ("steps.most", "int has no field most: expected a dataclass"),
        ("model.width", "no parameter model with a default"),
    ],
)
def test_an_unknown_nested_option_is_rejected(name, message, tmp_path):
    with pytest.raises(jd.Refused, match=message):
        jd.sweep(configure, tmp_path / "sweep", values={name: [1, 2]}, verbose=False)
    assert not (tmp_path / "sweep").exists()


def read_groups(folder):
    stored = {str(x): Run([], read_record(x)) for x in sorted(folder.iterdir()) if x.is_dir()}
    return {group.name: len(group.runs) for group in seeds.grouped(stored)}


@pytest.mark.medium
def test_seeds_that_are_numbers_in_the_step_are_averaged_by_reports_too(tmp_path):
    def experiment(*, seed):
        task = jd.tasks.Task(
            init=lambda key: jnp.zeros(()),
            loss_fn=lambda w, batch, key: (jnp.mean((w - batch - (seed + 3.5)) ** 2), {}),
            stream=jd.data.Stream(np.ones(2, np.float32), [np.arange(2)], batch_size=2, seed=0),
        )
        algorithm = jd.all_reduce(optax.sgd(0.1))
        return jd.Experiment(algorithm=algorithm, task=task, steps=1, workers=1, writers=())

    result = jd.sweep(experiment, tmp_path, seeds=2, verbose=False)
    assert result.table.splitlines()[1].split()[:3] == ["all", "seeds", "2"]
    assert read_groups(tmp_path) == {"all seeds": 2}


def test_functions_of_the_same_name_are_different_settings(tmp_path):
    for digest, seed in [("0123abcd", 0), ("4567abcd", 1)]:
        stored = run(seed=seed, decay="<lambda>")
        stored.record["config"] = ""
        save(tmp_path / f"decay=lambda-{digest},seed={seed}", stored)
    assert [*read_groups(tmp_path).values()] == [1, 1]
    assert jd.load_results(tmp_path)["decay"].tolist() == ["lambda-0123abcd", "lambda-4567abcd"]


def test_listed_seeds_are_averaged_in_the_table_as_in_reports(tmp_path):
    for rate, seed in itertools.product((1, 2), (3, 7)):
        save(tmp_path / f"seed={seed},rate={rate}", run(rate, seed=seed))
    table = results_table.table(sweep.members(["seed=3,7", "rate=1,2"], 0), tmp_path)
    rows = [line.split()[:2] for line in table.splitlines()[1:-1]]
    assert {name: int(count) for name, count in rows} == read_groups(tmp_path)
    assert rows == [["rate=1", "2"], ["rate=2", "2"]]
