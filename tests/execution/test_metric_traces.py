"""`trainer.evaluate` follows the globals that a model reads, and traces a jitted metric only once."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from support.compilations import traces

import jaxdist as jd

TEMPERATURE = 1.0
X = np.ones((8, 2), np.float32)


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
def test_a_metric_follows_the_globals_of_a_model_unless_it_is_jitted(library, monkeypatch):
    make_model, metric = MODELS[library]
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), metric)
    state = trainer.init(make_model())
    jitted = jax.jit(metric)
    assert trainer.evaluate(state, metric, X).readout == 2
    assert trainer.evaluate(state, jitted, X).readout == 2

    monkeypatch.setattr(sys.modules[__name__], "TEMPERATURE", 4.0)
    with traces() as traced:
        assert trainer.evaluate(state, jitted, X).readout == 2
    assert not traced
    assert trainer.evaluate(state, metric, X).readout == 0.5
