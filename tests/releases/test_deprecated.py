"""Old names and arguments mean what they meant, and each warning says what to write instead."""

import copy
import dataclasses
import importlib
import pickle
import sys
from operator import attrgetter

import jax.numpy as jnp
import optax
import pytest

import jaxdist as jd
from jaxdist import deprecated
from jaxdist.processes.lifecycle import watchdog

FUNCTIONS = (len, min, max, sum)


@pytest.mark.parametrize(
    ("module", "old", "new"),
    [
        (module, old, new)
        for module, names in deprecated.NAMES.items()
        for old, new in names.items()
    ],
)
def test_an_old_name_is_the_new_one(module, old, new, monkeypatch):
    namespace = importlib.import_module(module)
    # The import of an old module by an earlier test has bound its name.
    monkeypatch.delitem(vars(namespace), old, raising=False)
    with pytest.warns(DeprecationWarning, match=rf"\.{new}$") as caught:
        assert getattr(namespace, old) is getattr(namespace, new)
    assert caught[0].filename == __file__


@pytest.mark.parametrize(("old", "new"), deprecated.MODULES.items())
def test_an_old_module_can_be_imported(old, new, monkeypatch):
    monkeypatch.delitem(sys.modules, f"jaxdist.{old}", raising=False)
    with pytest.warns(DeprecationWarning, match=r"from jaxdist(\.data|\.tasks)? import"):
        module = importlib.import_module(f"jaxdist.{old}")
    assert module is (attrgetter(new)(jd) if new else jd)


def test_a_module_that_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("jaxdist.no_such_module")


def test_an_installed_script_of_an_earlier_release_runs_commands(capsys):
    from jaxdist.cli import main

    with pytest.warns(DeprecationWarning, match="from jaxdist.cli.main import main"):
        assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("jaxdist ")


@pytest.mark.filterwarnings("ignore:.* is deprecated; write:DeprecationWarning")
def test_an_algorithm_of_an_earlier_release_equals_that_of_this_release():
    today = jd.Algorithm("mine", *FUNCTIONS, bytes_per_step=len)
    assert jd.Algorithm(*FUNCTIONS, None, len, method="mine") == today
    keywords = dict(zip(("init", "gradient_at", "update", "readout"), FUNCTIONS, strict=True))
    assert jd.Algorithm(**keywords, sends=len, method="mine") == today
    assert today._replace(sends=None) == today._replace(bytes_per_step=None)


def test_an_algorithm_without_a_name_has_that_of_its_function():
    def my_method():
        return lambda grads, state, **given: state

    with pytest.warns(DeprecationWarning, match="name="):
        algorithm = jd.Algorithm(len, len, my_method(), len)
    assert algorithm.name.endswith("my_method")


def test_the_forms_of_this_release_do_not_warn():
    algorithm = jd.Algorithm("mine", *FUNCTIONS)
    assert pickle.loads(pickle.dumps(algorithm)) == copy.copy(algorithm) == algorithm
    assert isinstance(algorithm._replace(name="other"), jd.Algorithm)
    with pytest.raises(TypeError, match="name"):
        jd.Algorithm()
    with pytest.raises(TypeError, match="nonsense"):
        jd.Algorithm("mine", *FUNCTIONS, nonsense=1)


def test_a_second_argument_of_mlp_is_its_dtype_unless_it_is_a_bool():
    with pytest.warns(DeprecationWarning, match="write dtype="):
        model = jd.models.MLP((8, 2), jnp.bfloat16)
    assert model == jd.models.MLP((8, 2), dtype=jnp.bfloat16)
    model = jd.models.MLP((8, 2), True, jnp.bfloat16)
    assert (model.residual, model.dtype) == (True, jnp.bfloat16)


@pytest.mark.filterwarnings("ignore:.* is deprecated; write:DeprecationWarning")
def test_options_of_an_experiment_are_those_of_its_execution():
    clock = jd.clock.constant(2)
    given = {"algorithm": jd.all_reduce(optax.sgd(0.1)), "task": jd.tasks.digits(2)}
    execution = jd.Execution(accumulate=2)
    experiment = jd.Experiment(**given, steps=1, workers=2, execution=execution, clock=clock)
    assert experiment.execution == execution._replace(clock=clock)
    assert experiment.clock is clock
    assert dataclasses.replace(experiment, clock=None).execution == execution


def test_the_old_variable_counts_unless_there_is_the_new_one(monkeypatch):
    monkeypatch.setenv("JAXDIST_PATIENCE_SECONDS", "7")
    with pytest.warns(DeprecationWarning, match="JAXDIST_STALL_TIMEOUT_SECONDS"):
        assert watchdog.stall_timeout_seconds() == 7
    monkeypatch.setenv("JAXDIST_STALL_TIMEOUT_SECONDS", "8")
    with pytest.warns(DeprecationWarning, match="JAXDIST_STALL_TIMEOUT_SECONDS"):
        assert watchdog.stall_timeout_seconds() == 8
