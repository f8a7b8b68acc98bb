"""A compressor gives the same payloads when a worker has several devices."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import jaxdist as jd
from jaxdist.communication import reduction
from jaxdist.compress import CATALOGUE
from jaxdist.execution.worker_map import over_workers

SHAPES = {(4, 64, 128): P(None, None, ("fsdp", "model")), (3, 106, 134): P(None, "model", "fsdp")}


def on_two_workers(function):
    mesh = jd.make_mesh((2, 2, 2), ("worker", "fsdp", "model"))
    mapped = over_workers(
        function, (0,), 0, workers=2, mesh=mesh, layouts=lambda: (*SHAPES.items(),)
    )
    return jax.jit(mapped), mesh


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("name", CATALOGUE)
def test_a_payload_means_the_same_whichever_side_is_sharded(name, shape):
    compressor, key = CATALOGUE[name](), jax.random.key(0)
    x = np.random.default_rng(0).normal(size=(2, *shape)).astype(np.float32)
    if name == "top_k":
        x = x.round()  # Ties cross the borders of the devices.
        x[1, 1:] = 0  # The first devices hold all entries that are kept.
    encode = jax.jit(jax.vmap(lambda x: compressor.encode(key, x)))
    decode = jax.jit(jax.vmap(lambda payload: compressor.decode(payload, x[0])))
    whole = encode(x)
    both, mesh = on_two_workers(
        lambda given: (compressor.encode(key, given[0]), compressor.decode(given[1], x[0]))
    )
    split = jax.device_put(x, NamedSharding(mesh, P("worker", *SHAPES[shape])))
    payload, decoded = jax.device_get(both((split, whole)))
    assert jax.tree.map(np.shape, payload) == jax.tree.map(np.shape, whole)
    np.testing.assert_allclose(decoded, decode(whole), rtol=1e-6, atol=1e-6)
    np.testing.assert_allclose(decode(payload), decode(whole), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("route", ["sum", "gather", "exchange"])
def test_a_compressor_that_is_not_known_to_shard_gets_a_warning_with_the_size(route):
    custom = jd.compress.Compressor(
        "custom()",
        lambda key, x: x.ravel(),
        lambda p, x: p.reshape(x.shape),
        True,
        lambda n: 0,
        route,
    )
    mean, _ = on_two_workers(lambda x: reduction.average(x, custom, key=jax.random.key(0)).mean)
    with pytest.warns(UserWarning, match=r"custom\(\).* 1\.07 GB .* 4 devices"):
        mean.eval_shape(jax.ShapeDtypeStruct((2, 4, 8192, 8192), jnp.float32))


@pytest.mark.parametrize("compressor", [jd.compress.top_k(0.01), jd.compress.int8(100)], ids=str)
def test_an_array_whose_positions_would_overflow_is_rejected(compressor):
    encode, _ = on_two_workers(lambda x: compressor.encode(jax.random.key(0), x))
    with pytest.raises(jd.Refused, match="2,147,483,647 entries"):
        encode.eval_shape(jax.ShapeDtypeStruct((2, 64, 8192, 8192), jnp.float32))


@pytest.mark.slow
@pytest.mark.parametrize("check_vma", [False, True])
@pytest.mark.parametrize("name", ["int8", "summed in bfloat16", "chunked_top_k", "top_k"])
def test_as_optax_compresses_shard_by_shard_in_a_shard_map_of_the_user(name, check_vma):
    compressor = jd.compress.error_feedback(CATALOGUE[name]())
    optimizer = jd.as_optax(
        jd.diloco(optax.sgd(1.0), optax.sgd(1.0), period=2, compressor=compressor)
    )
    grads = np.random.default_rng(0).normal(size=(2, 3, 63, 256)).astype(np.float32)

    def two_steps(params, grads):
        state = optimizer.init(params)
        for _ in range(2):
            _, state = optimizer.update(grads[0], state, params)
        return state.shared.params

    def updates(fsdp):
        step = jax.shard_map(
            two_steps,
            mesh=jd.make_mesh((2, fsdp), ("worker", "fsdp")),
            axis_names={"worker"},
            in_specs=(P(), P("worker")),
            out_specs=P(),
            check_vma=check_vma,
        )
        return jax.jit(step)(grads[0], grads)

    sharded = updates(4)
    assert sharded.addressable_shards[0].data.size == sharded.size // 4
    np.testing.assert_allclose(sharded, updates(1), atol=1e-6)
