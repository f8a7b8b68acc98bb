"""Options that earlier releases have recorded reach a config, whether it has the old names or the new."""

import pytest
from runs import CONFIGS

import jaxdist as jd
from jaxdist.run.config import config_module
from jaxdist.run.config.recorded_options import Options, convert


def updated(*, algorithm="a", site=0, sites=1): ...
def unchanged(*, method="a", job=0, jobs=1): ...
def with_both(*, method="a", algorithm="b"): ...


@pytest.mark.parametrize("words", ["--method=b --job 1", "--algorithm=b --site 1"])
def test_either_flag_becomes_that_of_the_config(words):
    recorded = Options({"method": "b", "job": 1}, words.split())
    assert convert(recorded, updated, {"config": "a.py"}) == (
        {"algorithm": "b", "site": 1},
        ["--algorithm=b", "--site", "1"],
    )
    assert convert(recorded, unchanged, {"config": "a.py"}) == (
        recorded.keywords,
        ["--method=b", "--job", "1"],
    )


def test_two_options_with_the_two_names_stay_apart():
    recorded = Options({"method": "x", "algorithm": "y"}, ["--method", "x", "--algorithm", "y"])
    assert convert(recorded, with_both, {"config": "gpt_gossip.py"}) == recorded


def test_the_removed_recipe_leaves_its_values_unless_the_config_still_has_it():
    keywords = {"recipe": "pre_training", "period": 30, "learning_rate": None}
    recorded = Options(keywords, ["--recipe", "pre_training", "--seed", "1"])
    shipped = config_module.load(CONFIGS / "language_model.py").experiment
    assert convert(recorded, shipped, {"config": "a.py"}) == ({"period": 30}, ["--seed", "1"])

    own = jd.options.flatten(lambda *, recipe=None: None, recipes={"pre_training": {}})
    assert convert(recorded, own, {"config": "a.py"}) == recorded
