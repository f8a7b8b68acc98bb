"""`worker_axis` with `workers` makes any number of workers of the slices along one axis."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from stand_ins.user_meshes import (
    BATCH,
    PARAMS,
    RATE,
    TYPES,
    assert_close,
    loss_fn,
    make_mesh,
    place,
    take_local_steps,
    take_step,
)

import jaxdist as jd
from jaxdist.audit import hlo, traffic
from jaxdist.execution import trainer as trainer_module

SGD = optax.sgd(RATE)
LOCAL_STEPS = jd.diloco(SGD, optax.sgd(1.0), period=2)
DILOCO = jd.diloco(optax.adam(0.1), optax.sgd(0.7, momentum=0.9), period=2)
KINDS = pytest.mark.parametrize("kind", TYPES)


def along_fsdp(algorithm, loss, mesh, workers, **options):
    return jd.execute(algorithm, loss, mesh=mesh, worker_axis="fsdp", workers=workers, **options)


def count_held(state):
    leaves = jax.tree.leaves(state)
    return sum(np.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize for x in leaves)


@KINDS
@pytest.mark.parametrize(
    ("sizes", "workers"),
    [
        ({"fsdp": 8}, 2),
        ({"model": 2, "fsdp": 4}, 2),
        ({"fsdp": 4, "model": 2}, 8),
        ({"fsdp": 8}, 1),
    ],
    ids=str,
)
@pytest.mark.medium
def test_any_number_of_workers_equals_the_reference_and_keeps_the_layout(kind, sizes, workers):
    mesh = make_mesh(kind, **sizes)
    params = place(PARAMS, mesh, P("fsdp", "model" if "model" in sizes else None))
    with jax.set_mesh(mesh):
        trainer = jd.execute(LOCAL_STEPS, loss_fn, worker_axis="fsdp", workers=workers)
        state = trainer.init(params)
        for batch in (BATCH, place(BATCH, mesh, P("fsdp"))):
            state, metrics = trainer.step(state, batch)
        model = trainer.readout(state)
        assert metrics["loss"] + 1 > 1

    assert_close(model, take_local_steps(workers, steps=2))
    assert all(model[name].sharding == x.sharding for name, x in params.items())


@pytest.mark.parametrize(("workers", "rows"), [(2, 16), (2, 6), (3, 24), (12, 24), (16, 16)])
def test_each_worker_gets_its_contiguous_rows_and_they_return_in_order(workers, rows):
    def sum_rows(w, x):
        return w * x.sum(), {"rows": jd.metrics.Rows(x)}

    x = np.arange(rows, dtype=np.float32) ** 2
    algorithm = jd.local_sgd(optax.sgd(1.0), period=9)
    trainer = along_fsdp(algorithm, sum_rows, make_mesh(fsdp=8), workers)
    state, metrics = trainer.step(trainer.init(np.float32(0)), trainer.put_batch(x))
    np.testing.assert_array_equal(trainer.gradient_at(state), -x.reshape(workers, -1).sum(1))
    np.testing.assert_array_equal(metrics["rows"], x)


@pytest.mark.parametrize("given", ["placed", "function", "no layout"])
@pytest.mark.usefixtures("standard_promotion")
def test_a_device_holds_its_share_of_one_worker(given):
    mesh = make_mesh(fsdp=8)
    weights = np.ones((64, 64), np.float32)
    params = {
        "placed": place(weights, mesh, P("fsdp")),
        "function": lambda: jax.lax.with_sharding_constraint(
            jnp.ones((64, 64)), NamedSharding(mesh, P("fsdp"))
        ),
        "no layout": weights,
    }[given]
    trainer = along_fsdp(DILOCO, lambda w, x: jnp.mean(x @ w), mesh, 2)
    state, _ = trainer.step(trainer.init(params), weights)

    # The model and its two moments, and the global model and its momentum.
    assert count_held(state) == pytest.approx(5 / 4 * weights.nbytes, abs=16)
    assert trainer.put_batch(weights).addressable_shards[0].data.shape == (8, 64)
    assert trainer.readout(state).sharding.shard_shape((64, 64)) == (8, 64)


def test_a_local_step_sends_nothing_between_the_halves_of_the_axis():
    mesh = make_mesh(fsdp=8)
    trainer = along_fsdp(LOCAL_STEPS, loss_fn, mesh, 2, metrics="workers")
    compiled = trainer.lower(place(PARAMS, mesh, P("fsdp")), BATCH).compile()
    transfers = traffic.transfers(hlo.parse(compiled.as_text()))
    in_every_step = {x.partners for x in transfers if not x.branch}
    assert in_every_step == {((4, 2),)}  # two groups of four devices

    _, metrics = trainer.step(trainer.init(PARAMS), BATCH)
    assert metrics["workers"]["loss"].addressable_shards[0].data.shape == (1,)


@KINDS
@pytest.mark.medium
def test_the_other_calls_return_arrays_that_the_loop_can_compute_with(kind):
    mesh = make_mesh(kind, fsdp=8)
    with jax.set_mesh(mesh):
        trainer = jd.execute(LOCAL_STEPS, loss_fn, worker_axis="fsdp", workers=2)
        state = trainer.init(place(PARAMS, mesh, P("fsdp")))
        result = trainer.evaluate(state, loss_fn, BATCH)
        expected = 2 * float(loss_fn(PARAMS, BATCH))
        np.testing.assert_allclose(result.workers + result.readout, expected, rtol=1e-6)
        np.testing.assert_array_equal(
            trainer.replay(state, BATCH, worker=1).batch["x"], BATCH["x"][16:]
        )

        state, _ = trainer.steps(state, jax.tree.map(lambda x: x[None], BATCH))
        models = trainer.gradient_at(state)
        assert models["up"].sharding.shard_shape((2, 16, 32)) == (2, 2, 32)
        assert_close({name: x.mean(0) for name, x in models.items()}, take_local_steps(2))

        state, _ = jax.jit(trainer.step)(state, BATCH)
        assert_close(trainer.readout(state), take_local_steps(2, steps=2))


def test_an_array_that_only_a_worker_divides_is_read_out():
    weights = np.arange(36 * 36, dtype=np.float32).reshape(36, 36)
    trainer = along_fsdp(LOCAL_STEPS, lambda w, x: jnp.mean(x @ w), make_mesh(fsdp=8), 2)
    state = trainer.init(weights)
    assert count_held(state) < weights.nbytes
    np.testing.assert_array_equal(trainer.readout(state), weights)


@KINDS
@pytest.mark.medium
def test_a_model_may_name_the_mesh_inside_a_worker(kind):
    mesh = make_mesh(kind, fsdp=8)

    def mapped_loss(params, batch, divisor=None):
        def on_device(params, batch):
            errors = jnp.square(jnp.tanh(batch["x"] @ params["up"]) @ params["down"] - batch["x"])
            return jax.lax.psum(errors.mean(), "fsdp") / (divisor or jax.lax.axis_size("fsdp"))

        return jax.shard_map(on_device, mesh=mesh, in_specs=(P(), P("fsdp")), out_specs=P())(
            params, batch
        )

    batch = {**BATCH, "mask": np.ones(32, np.float32)}
    algorithm = jd.local_sgd(SGD, period=1)
    trainer = along_fsdp(algorithm, lambda *args: mapped_loss(*args[:2]), mesh, 2)
    state, _ = trainer.step(trainer.init(PARAMS), batch)
    assert_close(trainer.readout(state), take_step(batch=batch))

    trainer = along_fsdp(algorithm, lambda *args: mapped_loss(*args[:2], divisor=8), mesh, 2)
    with pytest.raises(jd.Refused, match="size 4 within each worker, so the result is 2 times"):
        trainer.step(trainer.init(PARAMS), batch)


@pytest.mark.medium
@pytest.mark.parametrize("devices", [1, 2])
def test_a_checkpoint_continues_on_a_smaller_machine(devices, tmp_path):
    large = along_fsdp(LOCAL_STEPS, loss_fn, make_mesh(fsdp=8), 4, sharding=lambda *_: P("fsdp"))
    jd.checkpoint.save(tmp_path, 1, large.step(large.init(PARAMS), BATCH)[0])

    mesh = make_mesh(fsdp=devices)
    small = along_fsdp(LOCAL_STEPS, loss_fn, mesh, 4)
    state = jd.checkpoint.restore(
        tmp_path, small.abstract_state(place(PARAMS, mesh, P("fsdp")))
    ).state
    state, _ = small.step(state, BATCH)
    assert_close(small.readout(state), take_local_steps(4, steps=2))


def test_without_a_mesh_the_workers_share_all_devices_or_those_of_the_model():
    trainer = jd.execute(LOCAL_STEPS, loss_fn, worker_axis="fsdp", workers=2)
    assert dict(trainer.inner_mesh.shape) == {"worker": 2, "fsdp": 4}
    state, _ = trainer.step(trainer.init(PARAMS), place(BATCH, trainer.mesh, P("fsdp")))
    assert_close(trainer.readout(state), take_local_steps(2))

    trainer = jd.execute(LOCAL_STEPS, loss_fn, worker_axis="fsdp", workers=2)
    trainer.init(place(PARAMS, make_mesh(fsdp=4, model=2), P("fsdp")))
    assert dict(trainer.inner_mesh.shape) == {"worker": 2, "fsdp": 2, "model": 2}


@pytest.mark.parametrize(
    ("spec", "workers", "message"),
    [
        (P("fsdp"), None, r"holds 13\.0 GB.* about 2\.50 GB.*'fsdp', workers=2 .* about 5\.00 GB"),
        (None, None, r"holds 13\.0 GB.* about 2\.50 GB.*workers=2"),
        (P(), 16, r"holds 32\.0 GB.* about 20\.0 GB; write workers=8"),
        (P("fsdp"), 2, None),
        (P(), None, None),
    ],
    ids=str,
)
@pytest.mark.usefixtures("standard_promotion")
def test_workers_that_multiply_the_state_get_a_warning_with_both_sizes(spec, workers, message):
    mesh = make_mesh(fsdp=8)
    sharding = None if spec is None else NamedSharding(mesh, spec)
    params = jax.ShapeDtypeStruct((40_000, 25_000), np.float32, sharding=sharding)
    layout = (lambda *_: spec) if spec == P() else None
    trainer = along_fsdp(DILOCO, loss_fn, mesh, workers, sharding=layout)
    if message is None:
        trainer.abstract_state(params)
    else:
        with pytest.warns(UserWarning, match=message):
            trainer.abstract_state(params)


@pytest.mark.parametrize("is_function", [False, True], ids=["arrays", "function"])
@pytest.mark.usefixtures("standard_promotion")
def test_that_warning_comes_before_anything_is_put_on_the_devices(is_function, monkeypatch):
    trainer = along_fsdp(DILOCO, loss_fn, make_mesh(fsdp=8), None)
    monkeypatch.setattr(trainer_module, "put_global", None)
    trainer.programs = trainer.programs._replace(start=None)
    shape = 2048, 2048
    with warnings.catch_warnings(action="error"), pytest.raises(UserWarning, match="workers=2"):
        trainer.init((lambda: jnp.ones(shape)) if is_function else np.ones(shape, np.float32))
