"""`trainer.evaluate` skips the trace of a metric only if nothing that the metric can read has changed."""

import collections
import dataclasses
import enum
import random
import sys
import time
import types
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from support.compilations import traces

import jaxdist as jd
from jaxdist.execution.outside_values import list_outside_values

TEMPERATURE = 1.0
X = np.ones((8, 2), np.float32)
settings = types.ModuleType("settings")
settings.scale = 1.0


class InNnx(nnx.Module):
    def __init__(self):
        self.w = nnx.Param(jnp.ones(2))
        self.dropout = nnx.Dropout(0.5, rngs=nnx.Rngs(0))

    def __call__(self, x):
        return self.dropout(x) @ self.w[...] / TEMPERATURE


def make_in_equinox():
    class InEquinox(pytest.importorskip("equinox").Module):
        w: jax.Array

        def __call__(self, x):
            return x @ self.w / TEMPERATURE

    return InEquinox(jnp.ones(2))


class InLinen(nn.Module):
    @nn.compact
    def __call__(self, x):
        return x @ self.param("w", nn.initializers.ones, 2) / TEMPERATURE


LINEN = InLinen()
MODELS = {
    "nnx": (InNnx, lambda model, x: model(x).mean()),
    "equinox": (make_in_equinox, lambda model, x: model(x).mean()),
    "linen": (lambda: LINEN.init(jax.random.key(0), X), lambda w, x: LINEN.apply(w, x).mean()),
}


@pytest.mark.medium
@pytest.mark.parametrize(
    "library", ["nnx", "linen", pytest.param("equinox", marks=pytest.mark.interop)]
)
def test_a_metric_is_traced_again_only_if_the_model_reads_another_global(library, monkeypatch):
    make_model, metric = MODELS[library]
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), metric)
    state = trainer.init(make_model())
    assert trainer.evaluate(state, metric, X).readout == 2
    with traces() as traced:
        assert trainer.evaluate(state, metric, X).readout == 2
    assert not traced

    monkeypatch.setattr(sys.modules[__name__], "TEMPERATURE", 4.0)
    assert trainer.evaluate(state, metric, X).readout == 0.5


@dataclasses.dataclass(slots=True)
class Options:
    scales: dict
    unit = 1.0


class Table(dict):
    def __getattr__(self, name):
        return self[name]


class Mode(enum.Enum):
    SOFT = 1

    def read_temperature(self):
        return TEMPERATURE


def make_changes():
    options = Options({"train": [1.0]})
    namespace = types.SimpleNamespace(scale=1.0)

    table = Table()

    def with_default(x, by=1.0):
        return by * x

    return {
        "a nested list": (lambda: options.scales, lambda _: options.scales["train"].append(2.0)),
        "a slot": (lambda: options.scales, lambda patch: patch.setattr(options, "scales", {})),
        "a class": (lambda: options.unit, lambda patch: patch.setattr(Options, "unit", 2.0)),
        "a module": (lambda: settings.scale, lambda patch: patch.setattr(settings, "scale", 2.0)),
        "a namespace": (lambda: namespace, lambda patch: patch.setattr(namespace, "scale", 2.0)),
        "a default": (
            with_default,
            lambda patch: patch.setattr(with_default, "__defaults__", (2,)),
        ),
        "a function's attribute": (
            with_default,
            lambda patch: patch.setattr(with_default, "by", 2.0, raising=False),
        ),
        "a dict's attribute": (
            lambda: table.by,
            lambda _: vars(table).update(by=2.0),
        ),
        "an inner function": (
            lambda: [TEMPERATURE * i for i in (lambda: range(2))()],
            lambda patch: patch.setattr(sys.modules[__name__], "TEMPERATURE", 2.0),
        ),
    }


@pytest.mark.parametrize("place", make_changes())
def test_a_change_in_any_place_changes_the_key(place, monkeypatch):
    function, change = make_changes()[place]
    before = list_outside_values([function])
    assert list_outside_values([function]).key == before.key
    change(monkeypatch)
    assert list_outside_values([function]).key != before.key


def test_a_variable_of_nnx_is_not_taken_for_a_constant():
    variable = nnx.Variable(jnp.ones(()))
    before = list_outside_values([variable])
    variable.set_value(jnp.zeros(()))
    assert before is None or list_outside_values([variable]).key != before.key


def test_a_member_of_an_enum_is_not_taken_for_a_constant(monkeypatch):
    before = list_outside_values([Mode.SOFT])
    monkeypatch.setattr(sys.modules[__name__], "TEMPERATURE", 2.0)
    assert before is None or list_outside_values([Mode.SOFT]).key != before.key


GENERATOR = np.random.default_rng(0)
FILE = Path("scale.txt")
NUMBERS = iter(range(9))
COUNTS = collections.defaultdict(lambda: TEMPERATURE)


def read_scale(module):
    return module.scale


def import_inside():
    import os

    return os.environ["SCALE"]


@pytest.mark.parametrize(
    "function",
    [
        lambda: np.random.default_rng().normal(),
        lambda: GENERATOR.normal(),
        lambda: random.random(),
        lambda: time.time(),
        lambda: FILE.read_text("utf-8"),
        lambda: np.load("scale.npy"),
        lambda: next(NUMBERS),
        lambda: vars(settings),
        lambda: jnp.load("scale.npy"),
        lambda: read_scale(settings),
        lambda: COUNTS["a"],
        import_inside,
    ],
)
def test_a_function_with_hidden_inputs_has_no_key(function):
    assert list_outside_values([function]) is None
