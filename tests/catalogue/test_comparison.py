"""The comparison on the page of methods covers the catalogue, and counts as it says."""

import importlib
import json
import math

import numpy as np
import pytest
from catalogue import CATALOGUE, comparison
from support.source_tree import ROOT

import jaxdist as jd


@pytest.fixture
def study(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "configs" / "studies")
    return importlib.import_module("all_methods")


@pytest.mark.medium
def test_the_study_has_every_method_of_the_catalogue_under_its_name(study):
    assert set(study.METHODS) == set(CATALOGUE)
    for name, method in study.METHODS.items():
        algorithm = method.make(study.Setting(0.1, 0.9, study.EQUAL))
        assert algorithm.name == name
        assert (algorithm.synchronization is None) == (method.messages_of is not None)


def test_the_results_have_every_method_and_no_other():
    rows = comparison.results()["rows"]
    assert {row["method"] for row in rows} == set(CATALOGUE)
    with pytest.raises(LookupError, match="--methods mine"):
        comparison.costs(rows, [*CATALOGUE, "mine"])


def test_fifteen_algorithms_are_recommended_first():
    assert sum(entry.tier == 1 for entry in CATALOGUE.values()) == 15


def test_never_best_lists_the_methods_that_are_near_the_best_in_no_column():
    costs = {"a": [4, 9, math.inf], "b": [5, 1, math.inf], "c": [6, math.inf, math.inf]}
    assert comparison.among_the_best(costs)["b"] == [True, True, False]
    assert comparison.never_best(costs) == ["c"]


@pytest.mark.medium
@pytest.mark.parametrize("best", [0.1 / 64, 0.4, 51.2])
def test_the_grid_moves_until_the_best_rate_is_inside(study, best):
    def train(rates):
        assert len(rates) == 12
        plain = (pair for pair in rates if not pair[1])
        return min(plain, key=lambda pair: abs(np.log(pair[0] / best))), [8]

    assert study.tuned(train, 0.1)["learning_rate"] == pytest.approx(best, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(7))
def test_a_tick_of_equal_workers_has_as_many_gradients_as_a_step(study, standard_promotion, part):
    names = [name for name, method in study.METHODS.items() if method.messages_of][part::7]
    assert names
    for name in names:
        assert study.of_ticks(name, study.EQUAL, 16) == (16 * 8, pytest.approx(1.6)), name


@pytest.mark.medium
def test_a_slow_worker_has_fewer_gradients_in_the_same_ticks(study, standard_promotion):
    assert study.of_ticks("downpour", study.ONE_SLOW, 16) == (16 * 7 + 4, pytest.approx(1.6))


@pytest.mark.slow
def test_the_study_measures_its_stored_row_again(study, standard_promotion, tmp_path):
    output = tmp_path / "table.json"
    study.study(methods=("all_reduce",), splits=("iid",), output=output)
    (row,) = json.loads(output.read_text())["rows"]
    stored = comparison.costs(comparison.results()["rows"], ["all_reduce"])["all_reduce"]
    assert [row[cost] for cost in comparison.COSTS] == pytest.approx(stored[:5], rel=0.3)
    assert row["bytes"] == row["median"] * 4 * 4810
    with pytest.raises(jd.Refused, match="--output"):
        study.study(methods=("all_reduce",), target=0.5, output=output)
