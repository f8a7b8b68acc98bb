"""A recipe changes the defaults of a config, on a command line as in Python."""

import functools
import re

import pytest

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.run.config import config_file, config_module, recipes
from jaxdist.run.sweeps.nested_values import list_defaults

SOURCE = """
import optax
import jaxdist as jd

SLOW_LINK = {"algorithm": "diloco", "period": 5, "outer_rate": 0.9, "nesterov": True}
CALLS = []

@jd.options.flatten(recipes={"slow_link": SLOW_LINK})
def experiment(
    *, recipe: str | None = None, algorithm: str = "all_reduce", nesterov: bool = False,
    diloco: jd.options.DiLoCo, schedule: jd.options.Schedule,
):
    CALLS.append((algorithm, diloco.period, diloco.outer_rate, nesterov))
    diloco.check(algorithm)
    inner = optax.sgd(0.1, momentum=0.5, nesterov=nesterov)
    made = diloco.make_diloco(inner) if algorithm == "diloco" else jd.all_reduce(inner)
    task = jd.tasks.digits(2)
    return jd.Experiment(algorithm=made, task=task, workers=2, steps=schedule.count_steps(task))

experiment.calls = CALLS
"""


@pytest.fixture
def path(tmp_path):
    file = tmp_path / "with_recipe.py"
    file.write_text(SOURCE)
    return file


@pytest.mark.parametrize(
    ("keywords", "expected"),
    [
        ({}, ("all_reduce", None, 0.7, False)),
        ({"recipe": "slow_link"}, ("diloco", 5, 0.9, True)),
        # The user's values are the config's own defaults, and still override the recipe.
        ({"outer_rate": 0.7, "recipe": "slow_link", "nesterov": False}, ("diloco", 5, 0.7, False)),
        ({"recipe": "slow_link", "algorithm": "all_reduce"}, ("all_reduce", 5, 0.9, True)),
    ],
)
def test_what_the_user_writes_overrides_the_recipe(path, keywords, expected):
    config = config_file.read(str(path), recipes.format_flags(keywords).split())
    config.function(**keywords)
    assert config.function.calls == [expected, expected]
    names = ("algorithm", "period", "outer_rate", "nesterov")
    assert tuple(config.keywords[name] for name in names) == expected


def test_a_written_option_without_an_effect_is_rejected_even_if_the_recipe_has_it(path):
    words = ["--recipe=slow_link", "--algorithm=all_reduce", "--period=5"]
    with pytest.raises(jd.Refused, match="--period is for DiLoCo"):
        config_file.read(str(path), words)


def test_a_stored_run_keeps_its_values_after_the_recipe_has_changed(path):
    first = config_file.read(str(path), ["--recipe", "slow_link"])
    path.write_text(SOURCE.replace('"period": 5', '"period": 10'))
    again = config_file.read(str(path), first.arguments, keywords=first.keywords)
    assert again.function.calls == [("diloco", 5, 0.9, True)]


def test_a_sweep_labels_its_runs_with_the_values_of_the_recipe(path):
    experiment = config_module.load(path).experiment
    assert list_defaults(experiment, without={"recipe": "slow_link"})["period"] == 5
    bound = functools.partial(experiment, recipe="slow_link", period=3)
    defaults = list_defaults(bound, without={})
    assert (defaults["period"], defaults["outer_rate"]) == (3, 0.9)


def test_help_lists_the_flags_of_a_recipe(path, capsys):
    with pytest.raises(SystemExit, match="0"):
        config_file.read(str(path), ["--help"])
    printed = " ".join(capsys.readouterr().out.split())
    assert "defaults to --algorithm diloco --period 5 --outer-rate 0.9 --nesterov" in printed


def test_help_shows_the_defaults_of_the_selected_recipe(path, capsys):
    with pytest.raises(SystemExit, match="0"):
        config_file.read(str(path), ["--recipe", "slow_link", "--help"])
    printed = " ".join(capsys.readouterr().out.split())
    assert "between two outer steps (default: 5) --compress" in printed
    assert "of the outer optimizer (default: 0.9)" in printed


def test_unknown_names_are_rejected(path):
    with pytest.raises(jd.Refused, match="expected one of slow_link"):
        config_file.read(str(path), ["--recipe", "slow"])
    with pytest.raises(jd.Refused, match="the recipe long has 'stpes'"):
        jd.options.flatten(lambda *, recipe=None, steps=1: None, recipes={"long": {"stpes": 9}})

    def function(*, recipe=None, site: jd.options.Site): ...

    with pytest.raises(jd.Refused, match=r"expected one of \['gather'"):
        jd.options.flatten(function, recipes={"many": {"route": "exchnage"}})
    with pytest.raises(jd.Refused, match="add the keyword recipe"):
        jd.options.flatten(lambda *, steps=1: None, recipes={"long": {"steps": 9}})


def test_the_default_number_of_steps_is_not_ignored_silently(path):
    assert not config_file.read(str(path), ["--epochs", "2"]).warnings
    words = ["--steps", "300", "--epochs", "2"]
    with pytest.raises(jd.Refused, match="--steps 300 is ignored") as refusal:
        config_file.read(str(path), words)
    advice = str(refusal.value).partition("write ")[2].split()
    assert config_file.read(str(path), [*words, *advice]).experiment.steps == 300


@pytest.mark.medium
def test_check_shows_the_steps_that_the_epochs_give(path, capsys):
    steps = config_file.read(str(path), ["--epochs", "2"]).experiment.steps
    assert main.main(["check", str(path), "--epochs", "2"]) == 0
    assert re.search(rf"(?m)^steps +{steps} in the run", capsys.readouterr().out)


@pytest.mark.slow
def test_the_sweep_that_a_changed_run_suggests_trains_both_values(path, tmp_path, capsys):
    words = [str(path), "--recipe", "slow_link", "--steps", "5", "--workdir"]
    assert main.main(["train", *words, str(tmp_path / "run")]) == 0
    assert main.main(["train", *words, str(tmp_path / "run"), "--outer-rate", "0.7"]) == 2
    advice = re.search(r"--set \S+", capsys.readouterr().err)[0].split()
    assert advice == ["--set", "outer_rate=0.9,0.7"]

    assert main.main(["sweep", *words, str(tmp_path / "sweep"), *advice]) == 0
    table = capsys.readouterr().out
    assert "outer_rate=0.9" in table
    assert "outer_rate=0.7" in table
