"""Stored arrays go into a model by path, and a model that does not fit is refused with the path."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import jaxdist as jd
from jaxdist.adapter.abstract import abstract_model
from jaxdist.adapter.filling import fill_model, list_ties
from jaxdist.adapter.split_model import split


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
    model = fill_model(make(), STORED)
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
        fill_model(like, {("a",): np.ones(2, "f"), ("b",): np.ones(1, "f")})


def test_arrays_that_were_trained_apart_are_not_tied():
    rest = {name[1:]: x for name, x in STORED.items()}
    with pytest.raises(jd.Refused, match="ties 'scale' to 'tied', which differ"):
        fill_model(Net(), rest | {("tied",): np.float32([0, 0])})


def test_a_model_without_the_ties_gets_the_array_at_each_path():
    model = fill_model(jax.tree.map(lambda x: x, Net()), STORED, ties=list_ties(split(Net())))
    assert model.tied is not model.scale
    assert model.tied[...].tolist() == model.scale[...].tolist() == [1, 2]


def test_shapes_are_placed_on_the_mesh_that_is_set_as_they_are_annotated():
    class Annotated(nnx.Module):
        def __init__(self, size=2):
            self.w = nnx.Param(jnp.zeros(size), out_sharding=("tp",))

    with jax.set_mesh(jax.make_mesh((2,), ("tp",))):
        model = fill_model(abstract_model(Annotated), {("w",): np.float32([1, 2])})
    assert [shard.data.tolist() for shard in model.w[...].addressable_shards] == [[1], [2]]
