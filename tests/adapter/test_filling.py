"""Stored arrays go into a model by path, and a model that does not fit is refused with the path."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import jaxdist as jd
from jaxdist.adapter.filling import filled


class Net(nnx.Module):
    def __init__(self):
        self.table, self.scale = jnp.zeros(2), nnx.Param(jnp.zeros(2))
        self.tied, self.rngs = self.scale, nnx.Rngs(0)


STORED = {
    ("params", "scale"): np.float32([1, 2]),
    ("nnx_variables", "table"): np.float32([3, 4]),
    ("nnx_variables", "rngs", "default", "count"): np.uint32(5),
}


@pytest.mark.parametrize("make", [Net, lambda: nnx.eval_shape(Net)], ids=["arrays", "shapes"])
def test_a_module_gets_its_arrays_and_keeps_its_ties(make):
    model = filled(make(), STORED)
    assert (model.scale[...].tolist(), model.table.tolist()) == ([1, 2], [3, 4])
    assert model.tied is model.scale
    assert jax.random.key_data(model.rngs.default.key[...]).shape == (2,)


@pytest.mark.parametrize(
    ("like", "message"),
    [
        ({"a": np.zeros(2), "c": np.zeros(1)}, "like has the array 'c', .* it has b instead"),
        ({"a": np.zeros(2)}, "the stored model has the array 'b', which like lacks"),
        ({"a": np.zeros(3), "b": np.zeros(1)}, r"'a' is float32\[2\] .* and float32\[3\] in like"),
        ({"a": np.zeros(2, "f2"), "b": np.zeros(1)}, r"'a' is float32\[2\] .* float16\[2\]"),
    ],
)
def test_a_mismatch_names_the_path(like, message):
    with pytest.raises(jd.Refused, match=message):
        filled(like, {("a",): np.ones(2, "f"), ("b",): np.ones(1, "f")})


def test_arrays_that_were_trained_apart_are_not_tied():
    rest = {name[1:]: x for name, x in STORED.items()}
    with pytest.raises(jd.Refused, match="ties 'scale' to 'tied', which differ"):
        filled(Net(), rest | {("tied",): np.float32([0, 0])})
