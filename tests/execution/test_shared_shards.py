"""The workers of DiLoCo shard the global model and the outer state, which changes nothing but the memory."""

import contextlib
import math
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from jax import P
from jax.sharding import Mesh
from support.compilations import compilations

import jaxdist as jd
from jaxdist.audit import hlo
from jaxdist.execution.sharding import resize_in_place, shared_shards

INNER = optax.sgd(0.1, momentum=0.5)
OUTER = optax.sgd(0.7, momentum=0.9, nesterov=True)
# No number of workers divides "odd". "table" has only one dimension that workers and devices can split.
SHAPES = {"blocks": (4, 48, 96), "odd": (35, 35), "scale": (), "table": (97, 96)}


@contextlib.contextmanager
def sharding_from(model_bytes):
    with mock.patch.multiple(shared_shards, MIN_MODEL_BYTES=model_bytes, MIN_ARRAY_SIZE=1024):
        yield


def loss(params, batch):
    scale, shift = batch.mean(0)
    return sum(jnp.sum((scale * x - shift) ** 2) for x in jax.tree.leaves(params)) / 2


def make_params(dtype=np.float64):
    rng = np.random.default_rng(0)
    return {name: np.asarray(rng.normal(size=shape), dtype) for name, shape in SHAPES.items()}


def make_batches(steps, workers, dtype=np.float64):
    return np.random.default_rng(1).uniform(0.5, 1.5, (steps, workers, 4, 2)).astype(dtype)


def make_trainer(algorithm, workers=4, axes=None, *, slices=None, **options):
    sizes = {"worker": slices or workers, **(axes or {})}
    devices = jax.devices()[: math.prod(sizes.values())]
    mesh = Mesh(np.reshape(devices, tuple(sizes.values())), tuple(sizes))
    return jd.execute(algorithm, loss, workers=workers, mesh=mesh, **options)


def train(trainer, steps, state=None):
    state = state or trainer.init(make_params())
    for batch in make_batches(steps, trainer.workers):
        state, _ = trainer.step(state, batch)
    return state


def count_sharded(state):
    specs = [x.sharding.spec for x in jax.tree.leaves(state.shared)]
    return sum("worker" in jax.tree.leaves([*spec]) for spec in specs)


def assert_same(actual, expected):
    assert jax.tree.structure(actual) == jax.tree.structure(expected)
    for x, y in zip(jax.tree.leaves(actual), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(x, y, rtol=0, atol=1e-12, strict=True)


def diloco(outer=OUTER, **options):
    return jd.diloco(INNER, outer, period=2, **options)


def streaming(outer=OUTER, fragments=2, **options):
    return jd.streaming_diloco(INNER, outer, period=4, fragments=fragments, **options)


def case(name, algorithm, *, speed=pytest.mark.slow, **options):
    return pytest.param(algorithm, options, id=name, marks=speed)


LAYERS = jd.layers("blocks", 2, spread=True)
TENSOR = {"blocks": P(None, "fsdp", "model"), "table": P(None, ("fsdp", "model"))}
ESSENTIAL = [pytest.mark.slow, pytest.mark.essential]


@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        case("diloco", diloco(), speed=ESSENTIAL),
        case("fsdp", diloco(), axes={"fsdp": 2}),
        case("tensor", diloco(), workers=2, axes={"fsdp": 2, "model": 2}, sharding=TENSOR),
        case("replicas", diloco(), workers=3, axes={"examples": 2}),
        case("adam", diloco(optax.adam(optax.linear_schedule(0.1, 0.01, 3)))),
        case("block momentum", jd.block_momentum(INNER, period=2)),
        case("frozen and personal", diloco(), frozen="odd", personal="table"),
        case("clock", diloco(), clock=jd.clock.constant(4)),
        case("fragments", streaming()),
        case("blend", streaming(fragments=LAYERS, delay=1, blend=0.5)),
        case(
            "progress",
            streaming(fragments=LAYERS, delay=3, merge="progress"),
            axes={"fsdp": 2},
            speed=ESSENTIAL,
        ),
    ],
)
def test_shards_change_neither_the_state_nor_the_readout(
    algorithm, options, x64, standard_promotion
):
    def run():
        trainer = make_trainer(algorithm, **options)
        state = train(trainer, 9)
        return state, trainer.readout(state), trainer.unpack(state)

    expected = run()
    with sharding_from(0):
        actual = run()
    assert count_sharded(actual[0]) >= 2
    assert not count_sharded(expected[0])
    assert_same(actual, expected)
    layouts = [[x.sharding for x in jax.tree.leaves(result[1])] for result in (actual, expected)]
    assert layouts[0] == layouts[1]


@pytest.mark.parametrize("make", [jd.diloco, jd.streaming_diloco])
def test_eight_workers_with_adamw_hold_three_and_a_quarter_copies(make, standard_promotion):
    options = {} if make is jd.diloco else {"fragments": jd.layers("", 2), "delay": 1}
    trainer = make_trainer(make(optax.adamw(1e-3), OUTER, period=30, **options), 8)
    params = jax.ShapeDtypeStruct((4, 2048, 2048), jnp.float32)
    state = trainer.abstract_state(params)
    held = sum(math.prod(x.sharding.shard_shape(x.shape)) for x in jax.tree.leaves(state))
    assert held / params.size == pytest.approx(3.25, abs=1e-6)


def report_norm(state):
    return {"norm": optax.tree.norm(state.shared.params)}


@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        case(name, algorithm, speed=(), **options)
        for name, algorithm, options in [
            ("global norm", diloco(optax.chain(optax.clip_by_global_norm(1.0), OUTER)), {}),
            ("skips", diloco(optax.apply_if_finite(OUTER, 3)), {}),
            ("norms of fragments", streaming(optax.lars(0.1)), {}),
            ("compressor", diloco(compressor=jd.compress.int8()), {}),
            ("compressed fragments", streaming(compressor=jd.compress.int8()), {}),
            ("median", diloco(reducer=jd.robust.median()), {}),
            ("ema", jd.averaged(diloco(), decay=0.5), {}),
            ("faults", jd.faulty(diloco(), jd.faults.workers_lost([1])), {}),
            ("own report", diloco()._replace(report=report_norm), {}),
            ("shared devices", diloco(), {"slices": 2}),
            ("reproducible", diloco(), {"reproducible": True}),
            ("overlap", streaming(delay=1), {"overlap": True}),
        ]
    ],
)
def test_whatever_needs_the_whole_global_model_keeps_it(algorithm, options, standard_promotion):
    with sharding_from(0):
        state = make_trainer(algorithm, **options).abstract_state(make_params(np.float32))
    assert not count_sharded(state)


@pytest.mark.medium
def test_weights_that_no_worker_moves_stay_as_they_are(standard_promotion):
    algorithm = jd.diloco(optax.set_to_zero(), optax.adam(0.1), period=1)
    params = make_params(np.float32)
    with sharding_from(0):
        trainer = make_trainer(algorithm, 3)
        state, _ = trainer.steps(trainer.init(params), make_batches(2, 3, np.float32))
        assert count_sharded(state) == 6
        jax.tree.map(np.testing.assert_array_equal, trainer.readout(state), params)


@pytest.mark.medium
@pytest.mark.parametrize("axes", sample([None, {"fsdp": 2}]))
def test_only_an_outer_step_sends_and_no_more_than_a_ring(axes):
    params = {"blocks": make_params(np.float32)["blocks"]}
    batches = make_batches(3, 4, np.float32)
    with sharding_from(0):
        trainer = make_trainer(diloco(), 4, axes, metrics="workers")
        state, _ = trainer.step(trainer.init(params), batches[0])
        with compilations() as compiled:
            trainer.step(state, batches[1])
        step = trainer.lower(params, batches[2]).compile()
    assert not compiled

    sent = [x for x in hlo.walk(hlo.parse(step.as_text())) if x.instruction.opcode[:4] == "all-"]
    large = [x for x in sent if sum(shape.bytes for shape in x.instruction.shapes) > 1000]
    assert sorted(x.instruction.opcode for x in large) == ["all-gather", "all-to-all"]
    share = params["blocks"].nbytes // (trainer.mesh.size // 4)
    for x in large:
        assert x.branch
        assert sum(shape.bytes for shape in x.instruction.shapes) == share


@pytest.mark.slow
@pytest.mark.essential
def test_a_checkpoint_does_not_show_whether_its_workers_had_shards(tmp_path, x64):
    whole_trainer = make_trainer(diloco(), 4, {"fsdp": 2})
    whole = train(whole_trainer, 3)
    jd.checkpoint.save(tmp_path / "whole", 3, whole)
    expected = train(whole_trainer, 2, whole)

    with sharding_from(0):
        like = make_trainer(diloco(), 4, {"fsdp": 2}).abstract_state(make_params())
        state = jd.checkpoint.restore(tmp_path / "whole", like).state
        # This trainer learns the layouts of the model from the state.
        trainer = make_trainer(diloco(), 4, {"fsdp": 2})
        state = train(trainer, 2, state)
    assert count_sharded(state) == 4
    assert trainer.spec.axes.layouts == whole_trainer.spec.axes.layouts
    jd.checkpoint.save(tmp_path / "sharded", 5, state)
    restored = jd.checkpoint.restore(tmp_path / "sharded", expected).state
    assert not count_sharded(restored)
    assert_same(restored, expected)


@pytest.mark.slow
@pytest.mark.parametrize("host_bytes", [1 << 10, 1 << 30], ids=["on devices", "on the host"])
@pytest.mark.parametrize("axes", [None, {"fsdp": 2}])
def test_new_workers_shard_the_same_global_model(axes, host_bytes, x64, monkeypatch):
    monkeypatch.setattr(resize_in_place, "HOST_BYTES", host_bytes)

    def run():
        before = make_trainer(diloco(), 4, axes)
        after = make_trainer(diloco(), 3, axes)
        state, _ = jd.resize(train(before, 3), before, after)
        return train(after, 3, state)

    expected = run()
    with sharding_from(0):
        actual = run()
    assert count_sharded(actual) == 4
    assert_same(actual, expected)
