"""What is done to every array of a model is traced, and for reductions compiled, once for each shape."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.utils import per_array
from jaxdist.worker import stacks

PARAMS = [{"w": np.ones((4, 4), np.float32), "b": np.ones(4, np.float32)} for _ in range(6)]
BATCH = np.ones((8, 4), np.float32)


def loss_fn(layers, x):
    return sum(jnp.mean(x @ layer["w"] + layer["b"][None]) for layer in layers)


@pytest.mark.parametrize("small_bytes", [0, 12, 2**18])
def test_summaries_keep_the_order_of_their_arrays(small_bytes, monkeypatch):
    monkeypatch.setattr(per_array, "SMALL_BYTES", small_bytes)
    monkeypatch.setattr(per_array, "MOST_STACKED", 2)
    first = [np.full(size, i, np.float32) for i, size in enumerate([2, 5, 2, 0, 2, 5, 3])]
    second = [x + 1 for x in first]
    sums, sizes = per_array.summarize_each(lambda x, y: (x @ y, jnp.int32(y.size)), first, second)
    assert sums.tolist() == [x @ y for x, y in zip(first, second, strict=True)]
    assert sizes.tolist() == [x.size for x in first]


@pytest.mark.medium
@pytest.mark.parametrize("route", ["exchange", "gather"])
def test_more_layers_need_no_more_traces_of_a_compressor(route):
    def count_traces(params):
        shapes = []
        sign = jd.compress.sign()

        def encode(key, x):
            shapes.append(x.shape)
            return sign.encode(key, x)

        def decode(payload, like):
            shapes.append(like.shape)
            return sign.decode(payload, like)

        compressor = sign._replace(encode=encode, decode=decode, route=route)
        algorithm = jd.all_reduce(optax.sgd(0.1), compressor=compressor)
        jd.execute(algorithm, loss_fn, worker_axis="data").lower(params, BATCH)
        return len(shapes)

    assert count_traces(PARAMS) == count_traces(PARAMS[:3])


def watch(calls):
    def init(params):
        calls.append(("init", len(jax.tree.leaves(params))))
        return ()

    def update(grads, state, params=None):
        calls.append(("update", len(jax.tree.leaves(grads))))
        return grads, state

    return optax.GradientTransformation(init, update)


@pytest.mark.medium
@pytest.mark.parametrize("worker_axis", [None, "data"])
def test_a_start_traces_the_optimizer_once_for_the_whole_model(worker_axis):
    calls = []
    trainer = jd.execute(jd.all_reduce(watch(calls)), loss_fn, worker_axis=worker_axis)
    trainer.step(trainer.init(PARAMS), BATCH)
    assert [name for name, arrays in calls if arrays == 12] == ["init", "update"]


@pytest.mark.parametrize("read_index", [jd.worker.index, lambda: jax.lax.axis_index("worker")])
@pytest.mark.parametrize("is_outer", [False, True])
def test_a_shared_optimizer_that_reads_its_worker_is_rejected_also_for_one_kind_of_array(
    read_index, is_outer
):
    def add_index(path, x):
        return x + read_index().astype(x.dtype) if path[-1].key == "b" else x

    optimizer = optax.stateless(lambda grads, _: jax.tree.map_with_path(add_index, grads))
    algorithm = (
        jd.diloco(optax.sgd(0.1), optimizer, period=2) if is_outer else jd.all_reduce(optimizer)
    )
    with pytest.raises(jd.Refused, match=r"per-worker value|names the axis"):
        jd.execute(algorithm, loss_fn, worker_axis="data").init(PARAMS)


def test_an_optimizer_that_changes_the_dtype_of_its_state_is_rejected_before_a_step():
    optimizer = optax.GradientTransformation(
        lambda params: jnp.int32(0), lambda grads, state, params=None: (grads, jnp.float32(1))
    )
    trainer = jd.execute(jd.all_reduce(optimizer), loss_fn)
    with pytest.raises(jd.Refused, match=r"turned state.* from int32\[\] into float32\[\]"):
        trainer.lower(PARAMS, BATCH)


@pytest.mark.medium
@pytest.mark.parametrize("has_faults", [False, True])
def test_simulated_gossip_on_a_star_multiplies_by_the_matrix_in_little_memory(has_faults):
    workers = 32
    star = jd.topology.star(workers)
    targets = np.random.default_rng(0).normal(size=(workers, 256)).astype(np.float32)

    def take_step(topology, **options):
        algorithm = jd.gossip(optax.sgd(1.0), topology)
        if has_faults:
            algorithm = jd.faulty(algorithm, jd.faults.link_loss(0.3, seed=0))
        trainer = jd.execute(algorithm, lambda w, x: -w @ x, workers=workers, **options)
        state = trainer.init(np.zeros(256, np.float32))
        compiled = trainer.compiled.lower(state, trainer.put_batch(targets)).compile()
        models = trainer.gradient_at(trainer.step(state, targets)[0])
        return models, compiled.memory_analysis().temp_size_in_bytes

    models, size = take_step(star)
    expected = take_step(star, reproducible=True)[0] if has_faults else star.matrix(0) @ targets
    np.testing.assert_allclose(models, expected, atol=1e-6)
    assert size < 2 * targets.nbytes


def test_an_algorithm_of_the_user_is_checked_with_every_array():
    algorithm = jd.all_reduce(optax.sgd(0.1))

    def update(grads, state, **options):
        new = algorithm.update(grads, state, **options)
        params = [*new.shared.params]
        params[2] = grads[2]
        return new._replace(shared=new.shared._replace(params=params))

    with pytest.raises(jd.Refused, match=r"per-worker value.*params\[2\]"):
        jd.execute(algorithm._replace(update=update), loss_fn, worker_axis="data").init(PARAMS)


SGD = optax.sgd(0.1)
COMPRESSED = {
    "exchange": jd.all_reduce(SGD, compressor=jd.compress.int8()),
    "feedback": jd.all_reduce(SGD, compressor=jd.compress.error_feedback(jd.compress.sign())),
    "gather": jd.all_reduce(SGD, compressor=jd.compress.error_feedback(jd.compress.top_k(0.3))),
    "sum": jd.all_reduce(SGD, compressor=jd.compress.random_k(0.5)),
    "low rank": jd.all_reduce(SGD, reducer=jd.compress.power_sgd(1)),
    "neighbors": jd.choco(SGD, jd.topology.ring(4), jd.compress.int8(), consensus_step=0.5),
}


def train_equal_shapes(algorithm):
    """The state after three steps of four workers on two devices."""
    batch = np.random.default_rng(0).normal(size=(4, 4, 5)).astype(np.float32)

    def loss(arrays, x):
        return sum(jnp.mean((array - i * x) ** 2) for i, array in enumerate(arrays, 1))

    trainer = jd.execute(algorithm, loss, workers=4, mesh=jax.make_mesh((2,), ("worker",)))
    state = trainer.init([np.ones((rows, 5), np.float32) for rows in (4, 1, 4, 1, 4, 4)])
    for _ in range(3):
        state, _ = trainer.step(state, batch)
    return jax.tree.leaves(state)


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize("name", COMPRESSED)
def test_stacked_arrays_are_compressed_like_single_ones(name, monkeypatch):
    stacked = train_equal_shapes(COMPRESSED[name])
    monkeypatch.setattr(stacks, "Stacks", lambda x, **_: per_array.Stacks(x, is_allowed=False))
    for actual, expected in zip(stacked, train_equal_shapes(COMPRESSED[name]), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.medium
def test_a_compressor_of_the_user_may_communicate_for_arrays_of_one_shape():
    def encode(key, x):
        scale = jd.mean(jnp.abs(x).max())
        return x / scale, scale

    scaled = jd.compress.Compressor(
        "scaled", encode, lambda payload, like: jnp.multiply(*payload), True, lambda _: 0.0, "sum"
    )
    compressed = train_equal_shapes(jd.all_reduce(SGD, compressor=scaled))
    for actual, expected in zip(compressed, train_equal_shapes(jd.all_reduce(SGD)), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-6)


def count_slicing_kernels(compiled):
    """The number of fused computations with a slice that differ in more than their names."""
    text = re.sub(
        r", (metadata|frontend_attributes)=.*|%[\w.-]+|param_[\d.]+", "", compiled.as_text()
    )
    return len({x for x in text.split("\n\n") if "calls=" not in x and "slice(" in x})


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize(
    "algorithm", [jd.diloco(SGD, SGD, period=2), COMPRESSED["gather"]], ids=["buckets", "stacks"]
)
def test_more_layers_need_no_more_kernels_for_their_messages(algorithm):
    def count(params):
        trainer = jd.execute(algorithm, loss_fn, worker_axis="data")
        return count_slicing_kernels(trainer.lower(params, BATCH).compile())

    assert count(PARAMS * 4) - count(PARAMS) < len(PARAMS)


@pytest.mark.medium
def test_the_parts_of_a_bucket_return_to_their_arrays():
    def loss(arrays, x):
        return sum(i * (array.sum() * x.mean()) for i, array in enumerate(arrays))

    trainer = jd.execute(jd.local_sgd(optax.sgd(1.0), period=1), loss, worker_axis="data")
    arrays = [np.arange(size % 3 + 1, dtype=np.float32) for size in range(12)]
    state, _ = trainer.step(trainer.init(arrays), np.arange(8, dtype=np.float32))
    for i, (actual, array) in enumerate(zip(trainer.readout(state), arrays, strict=True)):
        np.testing.assert_allclose(actual, array - 3.5 * i)


def test_a_worker_is_lowered_with_the_constraints_of_its_model_and_no_others():
    mesh = jax.make_mesh((4, 2), ("data", "model"), axis_types=(jax.sharding.AxisType.Auto,) * 2)

    def count_constraints(depth):
        def loss(w, x):
            x = jax.lax.with_sharding_constraint(x @ w, jax.P(None, "model"))
            for _ in range(depth):
                x = jnp.sin(x)
            return x.mean()

        trainer = jd.execute(jd.local_sgd(SGD, period=2), loss, mesh=mesh, worker_axis="data")
        text = trainer.lower(PARAMS[0]["w"], BATCH).as_text()
        assert re.search(r'sharding_constraint .*\[\{\}, \{"model"\}\]> : tensor<2x4xf32>', text)
        return text.count("sharding_constraint")

    assert count_constraints(1) == count_constraints(5)
