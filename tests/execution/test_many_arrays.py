"""What is done to every array of a model is traced, and for reductions compiled, once for each shape."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.utils import per_array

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


@pytest.mark.medium
@pytest.mark.parametrize(
    "compressor", [jd.compress.int8(), jd.compress.error_feedback(jd.compress.sign())]
)
def test_stacked_arrays_are_compressed_like_single_ones(compressor, monkeypatch):
    rng = np.random.default_rng(0)
    batch = rng.normal(size=(8, 5)).astype(np.float32)

    def loss(arrays, x):
        return sum(jnp.mean((array - i * x) ** 2) for i, array in enumerate(arrays, 1))

    def train():
        algorithm = jd.all_reduce(optax.sgd(0.1), compressor=compressor)
        trainer = jd.execute(algorithm, loss, workers=2, mesh=jax.make_mesh((2,), ("worker",)))
        state = trainer.init([np.ones((4, 5), np.float32), np.ones((1, 5), np.float32)] * 2)
        for _ in range(3):
            state, _ = trainer.step(state, batch.reshape(2, 4, 5))
        return jax.tree.leaves(state)

    stacked = train()
    monkeypatch.setattr(per_array, "MOST_STACKED", 1)
    for actual, expected in zip(stacked, train(), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-6)
