"""An optimizer state split over the workers: its size, its optimizers, and what is refused."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in
from trajectories import mesh_of

import jaxdist as jd
from jaxdist.algorithms import resize_rules
from jaxdist.algorithms.base import bytes_sent
from jaxdist.communication.reduction import shards

SHAPES = {"w": (33, 5), "deep": {"w": (3, 5), "b": (5,)}}


def start(dtype=jnp.float32):
    draw = np.random.default_rng(1)
    leaves, structure = jax.tree.flatten(SHAPES, is_leaf=lambda x: isinstance(x, tuple))
    return jax.tree.unflatten(structure, [jnp.asarray(draw.normal(size=s), dtype) for s in leaves])


def loss(params, scale, key):
    return sum(
        jnp.sum((scale * x.astype(scale.dtype) - 1) ** 2) for x in jax.tree.leaves(params)
    ), {}


def scales_of(workers):
    return lambda t: np.linspace(0.5, 2 + t, workers, dtype=np.float32)


def end(algorithm, *, workers, devices, steps=4, params=None, scales=None, **options):
    trainer = jd.execute(algorithm, loss, workers=workers, mesh=mesh_of(devices), **options)
    state = trainer.init(start() if params is None else params)
    for t in range(steps):
        batch = (scales or scales_of(workers))(t)
        state, _ = trainer.step(state, np.broadcast_to(np.float32(batch), workers))
    return state, trainer.readout(state)


def no_biases(params):
    return jax.tree_util.tree_map_with_path(
        lambda path, x: not jax.tree_util.keystr(path).endswith("['b']"), params
    )


OPTIMIZERS = {
    "adamw with a mask by path": lambda: optax.adamw(0.05, weight_decay=0.1, mask=no_biases),
    "an optimizer for each label": lambda: optax.multi_transform(
        {"fast": optax.adam(0.1), "slow": optax.sgd(0.01)},
        {"w": "fast", "deep": {"w": "slow", "b": "fast"}},
    ),
    "lion on a schedule": lambda: optax.lion(optax.cosine_decay_schedule(0.1, 20)),
    "clipped by the number": lambda: optax.chain(optax.clip(0.1), optax.adagrad(0.1)),
    "accumulated": lambda: optax.MultiSteps(optax.adam(0.1), 2),
    "by the loss": lambda: optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau(0.5, 1)),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.slow if name == "accumulated" else ())
        for name in OPTIMIZERS
    ],
)
def test_sharded_all_reduce_equals_all_reduce_for_every_elementwise_optimizer(
    standard_promotion, name
):
    _, sharded = end(jd.sharded_all_reduce(OPTIMIZERS[name]()), workers=6, devices=2)
    _, whole = end(jd.all_reduce(OPTIMIZERS[name]()), workers=6, devices=2)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=2e-5, atol=1e-6), sharded, whole
    )
    assert (
        max(
            np.abs(a - b).max()
            for a, b in zip(*map(jax.tree.leaves, (sharded, start())), strict=True)
        )
        > 0.01
    )


@pytest.mark.slow
def test_workers_spread_over_devices_and_a_custom_pmap_give_the_same(standard_promotion):
    optimizer, scales = optax.adam(0.05), np.linspace(0.5, 2, 4, dtype=np.float32)
    _, expected = end(jd.all_reduce(optimizer), workers=4, devices=1, steps=1)
    mesh = jax.sharding.Mesh(np.array(jax.devices()).reshape(4, 2), ("worker", "fsdp"))
    trainer = jd.execute(jd.sharded_all_reduce(optimizer), loss, workers=4, mesh=mesh)
    state, _ = trainer.step(trainer.init(start()), scales)
    inner = jd.as_optax(jd.sharded_all_reduce(optimizer))

    def step(scale):
        params = start()
        grads = jax.grad(lambda params: loss(params, scale, None)[0])(params)
        updates, _ = inner.update(grads, inner.init(params), params)
        return optax.apply_updates(params, updates)

    mapped = jax.pmap(step, axis_name="worker", devices=jax.devices()[:4])(scales)
    for result in (trainer.readout(state), jax.tree.map(lambda x: x[3], mapped)):
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5), result, expected)


@pytest.mark.medium
def test_buckets_do_not_change_what_arrives():
    ends = [
        end(jd.sharded_all_reduce(optax.sgd(0.01)), workers=4, devices=4, bucket_bytes=size)[1]
        for size in (0, 1 << 20)
    ]
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-6), *ends)


@pytest.mark.medium
def test_low_precision_is_averaged_in_float32_and_stays_low(standard_promotion):
    params = start(jnp.bfloat16)
    algorithm = jd.sharded_all_reduce(optax.sgd(0.1, momentum=0.9))
    state, low = end(algorithm, workers=8, devices=8, params=params)
    assert {x.dtype for x in jax.tree.leaves((state.local, low))} == {jnp.dtype(jnp.bfloat16)}
    trainer = jd.execute(algorithm, loss, workers=8)
    collectives = jd.audit.collectives(
        trainer.compiled.lower(trainer.init(params), np.ones(8, np.float32))
    )
    sent = {
        kind: sum(c.bytes for c in collectives if c.kind == kind)
        for kind in ("reduce_scatter", "all_gather")
    }
    assert bytes_sent(algorithm, params, 0, workers=8) == sum(sent.values())
    assert sent["reduce_scatter"] == 2 * 8 * sent["all_gather"]


@pytest.mark.medium
def test_gradients_are_sent_in_the_dtype_that_is_asked_for(standard_promotion):
    compressor = jd.compress.cast(jnp.bfloat16, summed=True)
    algorithm = jd.sharded_all_reduce(optax.sgd(0.01), compressor=compressor)
    trainer = jd.execute(algorithm, loss, workers=8)
    program = trainer.compiled.lower(trainer.init(start()), np.ones(8, np.float32))
    sent = [c for c in jd.audit.collectives(program) if c.kind != "all_reduce"]
    assert {(c.kind, c.dtype) for c in sent} == {("reduce_scatter", "bf16"), ("all_gather", "f32")}
    assert bytes_sent(algorithm, start(), 0, workers=8) == sum(c.bytes for c in sent)
    _, rounded = end(algorithm, workers=8, devices=8, steps=1)
    _, exact = end(jd.sharded_all_reduce(optax.sgd(0.01)), workers=8, devices=8, steps=1)
    gaps = jax.tree.map(
        lambda a, b, x: np.abs(a - b).max() / np.abs(b - x).max(), rounded, exact, start()
    )
    assert 0 < max(jax.tree.leaves(gaps)) < 2**-6


def test_a_compressor_whose_messages_cannot_be_added_is_rejected():
    with pytest.raises(jd.Refused, match=re.escape("cast(jnp.bfloat16, summed=True)")):
        jd.sharded_all_reduce(optax.sgd(0.1), compressor=jd.compress.int8())
    with pytest.raises(jd.Refused, match="range"):
        jd.compress.cast(jnp.float16, summed=True)


LEAVES = [(), (1,), (5,), (12,), (4, 6), (3, 4), (6, 4, 2), (12, 4, 6), (5, 7), (0, 3)]


@pytest.mark.parametrize(("before", "after"), [(1, 4), (4, 6), (6, 2), (3, 4), (4, 1), (2, 8)])
def test_a_resize_reshards_arrays_of_any_shape(before, after):
    draw = np.random.default_rng(0)
    arrays = [draw.normal(size=shape).astype(np.float32) for shape in LEAVES]
    parts, wanted = (shards.rows(arrays, workers) for workers in (before, after))
    fresh = [np.zeros(x.shape) for x in wanted]
    made = resize_rules.reshard_rows([*map(np.asarray, parts)], fresh, arrays)
    assert [x.shape for x in made] == [x.shape for x in wanted]
    for x, array in zip(made, arrays, strict=True):
        np.testing.assert_array_equal(shards.from_rows(x, array.shape), array)


@pytest.mark.slow
def test_more_and_fewer_workers_continue_as_if_nothing_had_changed(standard_promotion):
    """Each half of the workers has data of its own: the mean is the same for any even number."""
    params = {"w": jnp.ones((6, 4)), "deep": [jnp.ones((5, 8)), jnp.ones(3)]}
    optimizer = optax.adam(optax.cosine_decay_schedule(0.1, 20))
    trainers = [
        jd.execute(jd.sharded_all_reduce(optimizer), loss, workers=W, mesh=mesh_of(1))
        for W in (4, 6, 2, 8)
    ]
    state = trainers[0].init(params)
    for old, new in zip(trainers, [*trainers[1:], trainers[-1]], strict=True):
        state, _ = old.step(state, np.tile(np.float32([0.4, 1.0]), old.workers // 2))
        state = jd.resize(state, old, new).state
    _, expected = end(
        jd.all_reduce(optimizer),
        workers=4,
        devices=1,
        params=params,
        scales=lambda t: [0.4, 1.0] * 2,
    )
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5),
        trainers[-1].readout(state),
        expected,
    )


@pytest.mark.medium
def test_flat_shards_of_earlier_releases_are_read(standard_promotion, tmp_path):
    params = {"w": jnp.ones((6, 4)), "deep": {"w": jnp.ones((5, 8)), "b": jnp.ones(3)}}
    trainer = jd.execute(jd.sharded_all_reduce(optax.adam(0.1)), loss, workers=4)
    state, _ = trainer.step(trainer.init(params), np.linspace(0.5, 2, 4, dtype=np.float32))
    whole = jax.eval_shape(optax.adam(0.1).init, params)

    def flat(x, like):
        return x if x.ndim == 1 else shards.split(shards.from_rows(x, like.shape), 4)[0]

    old = state.local._replace(inner=jax.tree.map(flat, state.local.inner, whole))
    assert old.inner[0].mu["deep"]["w"].shape == (4, 10)
    jd.checkpoint.save(tmp_path, 1, state._replace(local=old))
    restored = jd.checkpoint.restore(tmp_path, trainer.init(params)).state
    jax.tree.map(np.testing.assert_array_equal, restored, state)


@pytest.mark.medium
def test_optimizer_state_per_device_falls_as_one_over_the_workers(standard_promotion):
    size = 1 << 14

    def held(make, workers):
        trainer = jd.execute(
            make(optax.adam(0.1)),
            lambda x, b, key: (jnp.sum((x - b) ** 2), {}),
            workers=workers,
            mesh=mesh_of(workers),
        )
        shape = jax.ShapeDtypeStruct((workers, size), jnp.float32)
        return jd.audit.inspect(trainer.lower(shape.update(shape=(size,)), shape))

    kept = {workers: held(jd.sharded_all_reduce, workers) for workers in (1, 2, 8)}
    for workers, inspection in kept.items():
        assert abs(inspection.alias_bytes - 4 * size * (1 + 2 / workers)) < 100
    whole = held(jd.all_reduce, 8)
    assert abs(whole.alias_bytes - 4 * size * 3) < 100
    needs = [program.argument_bytes + program.temporary_bytes for program in (kept[8], whole)]
    assert needs[0] < 0.75 * needs[1]


NOT_ELEMENTWISE = {
    "a norm of all": lambda: optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(0.1)),
    "a large norm of all": lambda: optax.chain(optax.clip_by_global_norm(1e5), optax.adam(0.1)),
    "a norm of each leaf": lambda: optax.chain(optax.clip_by_block_rms(1.0), optax.sgd(0.1)),
    "trust ratios": lambda: optax.lamb(0.1),
    "noise": lambda: optax.chain(optax.add_noise(0.1, 0.0, key=0), optax.sgd(0.1)),
    "all or nothing": lambda: optax.apply_if_finite(optax.sgd(0.1), 3),
    "adafactor": lambda: optax.adafactor(0.1),
    "muon": lambda: optax.contrib.muon(0.1),
    "rows and columns": lambda: optax.sm3(0.1),
    "centered rows": lambda: optax.chain(optax.centralize(), optax.sgd(0.1)),
    "a mask by shape": lambda: optax.adamw(
        0.1, weight_decay=0.1, mask=lambda params: jax.tree.map(lambda x: x.ndim > 1, params)
    ),
    "memory of rows and columns": lambda: optax.chain(
        optax.scale_by_factored_rms(min_dim_size_to_factor=4), optax.sgd(0.1)
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", one_in(4, NOT_ELEMENTWISE))
def test_sharded_all_reduce_equals_all_reduce_for_optimizers_that_see_more_than_an_element(
    x64, standard_promotion, name
):
    ends = [
        end(make(NOT_ELEMENTWISE[name]()), workers=4, devices=2, params=start(float))[1]
        for make in (jd.sharded_all_reduce, jd.all_reduce)
    ]
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-6), *ends)


@pytest.mark.parametrize("optimizer", [optax.contrib.dog(1.0), optax.flatten(optax.lamb(0.1))])
def test_an_optimizer_that_couples_leaves_is_rejected_before_anything_is_compiled(
    standard_promotion, optimizer
):
    with pytest.raises(jd.Refused, match=re.escape("or jd.all_reduce(optimizer)")):
        jd.execute(jd.sharded_all_reduce(optimizer), loss, workers=4).init(start())


@pytest.mark.medium
def test_worker_dropouts_are_rejected_and_lost_messages_change_nothing():
    plain = jd.sharded_all_reduce(optax.sgd(0.1))
    lossy = jd.faulty(plain, jd.faults.link_loss(0.5, seed=0))
    ends = [end(algorithm, workers=4, devices=4)[1] for algorithm in (plain, lossy)]
    jax.tree.map(np.testing.assert_array_equal, *ends)
    away = jd.faulty(plain, jd.faults.workers_lost([1], start=2))
    with pytest.raises(ValueError, match="nobody|one worker only"):
        end(away, workers=4, devices=4)
