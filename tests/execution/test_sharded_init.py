"""Where a worker has several devices, each makes its own part of the parameters, and none makes them all."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from jax.sharding import AxisType, NamedSharding, PartitionSpec

import jaxdist as jd
from jaxdist.execution.sharding.sharded_init import is_materialized, trace_params

W = 2
KEY = jax.random.key(0)


class Annotated(nn.Module):
    """A layer that says itself how it is split, against the usual rule."""

    @nn.compact
    def __call__(self, x):
        init = nn.with_partitioning(nn.initializers.lecun_normal(), (None, "fsdp"))
        return nn.Dense(64, kernel_init=init)(x)


def trainer(*, fsdp):
    def loss(params, batch, key):
        return jnp.mean(batch @ params["w"]), {}

    mesh = jax.make_mesh((2, fsdp), ("worker", "fsdp"), axis_types=(AxisType.Auto,) * 2)
    rule = jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(W))
    return jd.execute(rule, loss, workers=W, mesh=mesh)


def drawn():
    return {"w": jax.random.normal(KEY, (128, 32)), "b": jnp.zeros(32)}


def places(state):
    return [(x.shape, x.dtype, x.sharding) for x in jax.tree.leaves(state)]


@pytest.mark.medium
def test_a_function_makes_the_state_of_its_parameters_without_making_these():
    arrays = []

    def init():
        params = drawn()
        arrays.extend(x for x in jax.tree.leaves(params) if not isinstance(x, jax.core.Tracer))
        return params

    spread = trainer(fsdp=4)
    made, expected = spread.init(init), spread.init(drawn())
    assert not arrays
    assert places(made) == places(expected)
    assert made.local.params["w"].sharding.shard_shape((W, 128, 32)) == (1, 32, 32)
    # Drawn by one program, a number may be rounded once less.
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-6), made, expected)


@pytest.mark.medium
def test_a_model_that_annotates_its_parameters_is_split_as_it_says():
    made = trainer(fsdp=4).init(lambda: Annotated().init(KEY, jnp.zeros((1, 128)))["params"])
    kernel = made.local.params["Dense_0"]["kernel"].value
    assert kernel.sharding.spec == PartitionSpec("worker", None, "fsdp")


@pytest.mark.medium
def test_parameters_stay_where_their_function_puts_them():
    spread = trainer(fsdp=4)
    columns = NamedSharding(spread.mesh, PartitionSpec(None, "fsdp"))
    rows = NamedSharding(spread.mesh, PartitionSpec())
    init = jax.jit(drawn, out_shardings={"w": columns, "b": rows})
    assert places(spread.init(init)) == places(spread.init(init()))
    assert spread.init(init).local.params["w"].sharding.spec == PartitionSpec(
        "worker", None, "fsdp"
    )


def test_on_one_device_each_a_function_gives_the_bits_of_its_parameters():
    alone = trainer(fsdp=1)
    made, expected = alone.init(drawn), alone.init(drawn())
    jax.tree.map(np.testing.assert_array_equal, made, expected)


@pytest.mark.parametrize("as_numpy", [lambda x: x, lambda x: np.asarray(jnp.asarray(x) + 0)])
def test_a_function_of_numpy_gives_the_numbers_that_it_draws(as_numpy):
    """The second can not: JAX refuses to convert what it traces to NumPy."""
    draws = np.random.default_rng(0)
    weights = np.random.default_rng(0).normal(size=(128, 32)).astype(np.float32)

    def init():
        zeros = as_numpy(np.zeros((128, 32), np.float32))
        return {"w": zeros + draws.normal(size=(128, 32)).astype(np.float32)}

    made = trainer(fsdp=4).init(init)
    np.testing.assert_array_equal(made.local.params["w"], np.stack([weights] * W))


@pytest.mark.medium
def test_a_state_is_restored_from_shapes_alone(tmp_path):
    spread = trainer(fsdp=4)
    state = spread.init(drawn)
    like = spread.abstract_state(drawn)
    assert places(like) == places(state)
    jd.checkpoint.save(tmp_path, 1, state)
    restored = jd.checkpoint.restore(tmp_path, like).state
    assert places(restored) == places(state)
    jax.tree.map(np.testing.assert_array_equal, restored, state)


@pytest.mark.parametrize("params", [lambda key: drawn(), nn.Dense(3)])
def test_a_function_that_needs_arguments_is_rejected(params):
    with pytest.raises(jd.Refused, match=r"expected a function that is called as params\(\)"):
        trainer(fsdp=4).init(params)


def test_it_is_known_whether_every_process_holds_the_parameters_anyway():
    weights = np.ones((128, 32), np.float32)
    assert not is_materialized(trace_params(drawn))
    assert is_materialized(trace_params(lambda: {"w": weights, "b": jnp.zeros(32)}))
    assert is_materialized(trace_params(lambda: jax.tree.map(np.asarray, drawn())))
