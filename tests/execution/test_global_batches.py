"""Without `workers=`, a trainer takes the user's mesh and global batches, as `jax.jit` does."""

import contextlib
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from stand_ins.user_meshes import (
    BATCH,
    PARAMS,
    RATE,
    TENSOR_PARALLEL,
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

SGD = optax.sgd(RATE)
DATA_PARALLEL = jd.all_reduce(SGD)
LOCAL_STEPS = jd.diloco(SGD, optax.sgd(1.0), period=2)
KINDS = pytest.mark.parametrize("kind", TYPES)
FORMS = pytest.mark.parametrize("worker_axis", [None, "data"])


def train(trainer, params=PARAMS, batch=BATCH, steps=1):
    state = trainer.init(params)
    for _ in range(steps):
        state, _ = trainer.step(state, batch)
    return trainer.readout(state)


def count_work(lowered):
    """The arithmetic and the bytes that a device sends."""
    compiled = lowered.compile()
    sent = sum(x.sent * x.times for x in traffic.transfers(hlo.parse(compiled.as_text())))
    return compiled.cost_analysis()["flops"], sent


@jax.jit
def plain_step(params, batch):
    loss, grads = jax.value_and_grad(loss_fn)(params, batch)
    return jax.tree.map(lambda x, g: x - RATE * g, params, grads), loss


def test_without_a_mesh_all_devices_share_the_batch():
    trainer = jd.execute(DATA_PARALLEL, loss_fn)
    assert_close(train(trainer), take_step())
    assert trainer.put_batch(BATCH)["x"].addressable_shards[0].data.shape == (4, 16)


def test_the_reference_tells_a_split_batch_from_a_whole_one():
    with pytest.raises(AssertionError):
        assert_close(take_local_steps(4), take_step())


@KINDS
@pytest.mark.parametrize("given", ["argument", "set", "entered"])
def test_a_model_keeps_its_mesh_and_its_layout(kind, given):
    mesh = make_mesh(kind, replica=4, model=2)
    params = place(PARAMS, mesh, TENSOR_PARALLEL)
    contexts = {"argument": contextlib.nullcontext, "set": lambda: jax.set_mesh(mesh)}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`with mesh:` context manager has been deprecated")
        with contexts.get(given, lambda: mesh)():
            trainer = jd.execute(DATA_PARALLEL, loss_fn, mesh=mesh if given == "argument" else None)
            model = train(trainer, params)

    assert_close(model, take_step())
    assert trainer.mesh == mesh
    assert {name: x.sharding for name, x in model.items()} == {
        name: x.sharding for name, x in params.items()
    }
    assert trainer.put_batch(BATCH)["x"].sharding.spec == P("replica")


@pytest.mark.parametrize(
    ("sizes", "layout", "rows"),
    [
        ({"replica": 8}, P(), P("replica")),
        ({"data": 8}, P("data"), P("data")),
        ({"fsdp": 4, "tp": 2}, P("fsdp", "tp"), P("fsdp")),
        ({"model": 2, "replica": 4}, TENSOR_PARALLEL, P("replica")),
        ({"a": 2, "b": 2, "model": 2}, TENSOR_PARALLEL, P(("a", "b"))),
    ],
    ids=lambda x: "-".join(x) if isinstance(x, dict) else "",
)
def test_a_step_has_the_arithmetic_and_the_traffic_of_plain_jit(sizes, layout, rows):
    mesh = make_mesh(**sizes)
    params = place(PARAMS, mesh, layout)
    shardings = jax.tree.map(lambda x: x.sharding, params)
    plain = jax.jit(plain_step.__wrapped__, out_shardings=(shardings, None))
    flops, sent = count_work(plain.lower(params, place(BATCH, mesh, rows)))

    our_flops, our_sent = count_work(
        jd.execute(DATA_PARALLEL, loss_fn, mesh=mesh).lower(params, BATCH)
    )
    assert our_flops <= 1.01 * flops
    assert our_sent <= 1.01 * sent


@pytest.mark.parametrize(("sharding", "shard"), [(None, (64, 64)), (lambda *_: P("fsdp"), (8, 64))])
def test_replicated_parameters_stay_replicated_unless_a_layout_is_asked_for(sharding, shard):
    mesh = make_mesh(fsdp=8)
    trainer = jd.execute(DATA_PARALLEL, loss_fn, mesh=mesh, sharding=sharding)
    state = trainer.abstract_state(place(np.ones((64, 64), np.float32), mesh, P()))
    assert state.shared.params.sharding.shard_shape((64, 64)) == shard


@KINDS
def test_a_batch_that_is_split_along_its_features_is_not_gathered(kind):
    mesh = make_mesh(kind, data=4, sequence=2)
    x = place(BATCH["x"], mesh, P("data", "sequence"))
    trainer = jd.execute(DATA_PARALLEL, lambda w, x: jnp.mean((w * x) ** 2), mesh=mesh)
    assert trainer.put_batch(x) is x

    text = trainer.lower(np.float32(1), x).compile().as_text()
    assert "all-gather" not in text
    assert "all-to-all" not in text
    expected = 1 - RATE * 2 * np.mean(np.float64(BATCH["x"]) ** 2)
    np.testing.assert_allclose(train(trainer, np.float32(1), x), expected, rtol=1e-6)


@KINDS
def test_metrics_come_back_as_jit_returns_them(kind):
    def loss_with_metrics(params, batch):
        is_positive = batch["x"][:, 0] > 0
        metrics = {"count": is_positive.sum() + 2**24, "rows": is_positive, "x": batch["x"]}
        return loss_fn(params, batch), metrics

    mesh = make_mesh(kind, data=8)
    with jax.set_mesh(mesh):
        batch = place(BATCH, mesh, P("data"))
        _, expected = jax.jit(loss_with_metrics)(PARAMS, batch)
        trainer = jd.execute(DATA_PARALLEL, loss_with_metrics)
        _, metrics = trainer.step(trainer.init(PARAMS), batch)

    for name, x in expected.items():
        np.testing.assert_array_equal(metrics[name], x, strict=True)
        assert metrics[name].sharding.mesh == mesh
        assert metrics[name].sharding.is_equivalent_to(x.sharding, x.ndim)


@pytest.mark.parametrize("count", [1, 13])
def test_a_short_last_batch_trains(count):
    batch = jax.tree.map(lambda x: x[:count], BATCH)
    trainer = jd.execute(DATA_PARALLEL, loss_fn, mesh=make_mesh())
    assert_close(train(trainer, batch=batch), take_step(batch=batch))


@KINDS
@pytest.mark.parametrize("sizes", [{"data": 4, "model": 2}, {"model": 2, "data": 4}], ids=str)
@pytest.mark.medium
def test_the_slices_along_an_axis_are_the_workers(kind, sizes):
    mesh = make_mesh(kind, **sizes)
    params = place(PARAMS, mesh, {"up": P("data", "model"), "down": P("model")})
    with jax.set_mesh(mesh):
        trainer = jd.execute(LOCAL_STEPS, loss_fn, worker_axis="data")
        model = train(trainer, params, place(BATCH, mesh, P("data")), steps=2)
    assert_close(model, take_local_steps(4, steps=2))
    assert all(model[name].sharding == x.sharding for name, x in params.items())


@pytest.mark.parametrize(
    ("options", "workers"),
    [
        (lambda: {"worker_axis": "data"}, 8),
        (lambda: {"mesh": make_mesh(worker=2, replica=4)}, 2),
    ],
    ids=["no mesh", "an axis worker"],
)
def test_the_mesh_or_the_axis_may_be_left_out(options, workers):
    trainer = jd.execute(LOCAL_STEPS, loss_fn, **options())
    assert_close(train(trainer, steps=2), take_local_steps(workers, steps=2))


def test_a_batch_may_be_placed_in_part():
    mesh = make_mesh(worker=2, replica=4)
    batch = {**BATCH, "x": place(BATCH["x"], mesh, P("worker"))}
    trainer = jd.execute(LOCAL_STEPS, loss_fn, mesh=mesh)
    assert_close(train(trainer, batch=batch, steps=2), take_local_steps(2, steps=2))


def test_simulated_workers_take_a_mesh_without_their_axis():
    mesh = make_mesh(fsdp=4, tp=2)
    trainer = jd.execute(LOCAL_STEPS, loss_fn, workers=2, mesh=mesh)
    params = place(PARAMS, mesh, P("fsdp", "tp"))
    model = train(trainer, params, jd.data.shard_batch(BATCH, 2), steps=2)
    assert_close(model, take_local_steps(2, steps=2))
    assert model["up"].sharding == params["up"].sharding


@pytest.mark.parametrize("layout", [None, P("data"), P(("model", "data")), P("model")], ids=str)
@pytest.mark.filterwarnings("ignore:neither the parameters nor the batch")
def test_each_worker_gets_its_slice_and_the_rows_return_in_order(layout):
    def sum_rows(w, batch):
        total = batch["scale"] * (batch["weights"].sum() + batch["x"].sum() + batch["time"].sum())
        return w * total, {"rows": jd.metrics.Rows(batch["x"])}

    mesh = make_mesh()
    x = np.arange(16, dtype=np.float32)
    time_major = np.stack([x, 2 * x, 3 * x])
    batch = {"x": x, "time": time_major, "weights": np.ones(3, np.float32), "scale": 0.5}
    if layout is not None:
        batch["x"] = place(x, mesh, layout)
    options = {"mesh": mesh, "worker_axis": "data", "batch_axes": {"time": 1, "weights": None}}
    trainer = jd.execute(jd.local_sgd(optax.sgd(1.0), period=9), sum_rows, **options)
    state, metrics = trainer.step(trainer.init(np.float32(0)), batch)

    models = trainer.gradient_at(state)
    np.testing.assert_array_equal(models, -0.5 * (3 + 7 * x.reshape(4, 4).sum(1)))
    np.testing.assert_array_equal(metrics["rows"], x)
    assert models.sharding == NamedSharding(mesh, P("data"))
    assert metrics["rows"].sharding.mesh == mesh


@KINDS
@FORMS
@pytest.mark.medium
def test_several_steps_in_one_call_take_stacked_batches(kind, worker_axis):
    algorithm = LOCAL_STEPS if worker_axis else DATA_PARALLEL
    with jax.set_mesh(make_mesh(kind)):
        trainer = jd.execute(algorithm, loss_fn, worker_axis=worker_axis, sharding=TENSOR_PARALLEL)
        batches = jax.tree.map(lambda x: np.stack([x, x]), BATCH)
        state, metrics = trainer.steps(trainer.init(PARAMS), batches)
        assert jnp.diff(metrics["loss"])[0] < 0
        assert_close(trainer.readout(state), take_local_steps(trainer.workers, steps=2))


@KINDS
@FORMS
@pytest.mark.medium
def test_the_other_calls_of_a_trainer_take_global_batches(kind, worker_axis):
    mesh = make_mesh(kind)
    expected = float(loss_fn(PARAMS, BATCH))
    with jax.set_mesh(mesh):
        algorithm = LOCAL_STEPS if worker_axis else DATA_PARALLEL
        trainer = jd.execute(algorithm, loss_fn, worker_axis=worker_axis)
        state = trainer.init(place(PARAMS, mesh, TENSOR_PARALLEL))
        batch = place(BATCH, mesh, P("data"))
        result = trainer.evaluate(state, loss_fn, batch)
        np.testing.assert_allclose(result.workers + result.readout, 2 * expected, rtol=1e-6)

        last = trainer.workers - 1
        rows = trainer.replay(state, batch, worker=last).batch["x"]
        np.testing.assert_array_equal(rows, np.split(BATCH["x"], trainer.workers)[last])

        state, _ = trainer.compiled(state, batch)
        state, _ = jax.jit(trainer.step)(state, batch)
        assert_close(trainer.readout(state), take_local_steps(trainer.workers, steps=2))
        assert (trainer.bytes_sent(state) > 0) == bool(worker_axis)


@KINDS
@FORMS
def test_a_loop_compiles_once(kind, worker_axis, caplog):
    mesh = make_mesh(kind, data=8)
    trainer = jd.execute(
        DATA_PARALLEL, lambda w, x: jnp.mean(w * x), mesh=mesh, worker_axis=worker_axis
    )
    state, _ = trainer.step(trainer.init(np.float32(1)), BATCH["x"])
    with jax.log_compiles():
        for batch in (BATCH["x"], place(BATCH["x"], mesh, P("data"))):
            state, _ = trainer.step(state, batch)
    assert "Compiling" not in caplog.text


@FORMS
def test_microbatches_give_the_step_of_the_global_batch(worker_axis):
    trainer = jd.execute(
        DATA_PARALLEL, loss_fn, mesh=make_mesh(), worker_axis=worker_axis, accumulate=2
    )
    assert_close(train(trainer), take_step())


def test_another_trainer_continues_a_state_in_its_layout():
    mesh = make_mesh(replica=4, model=2)
    params = place(PARAMS, mesh, TENSOR_PARALLEL)
    state = jd.execute(DATA_PARALLEL, loss_fn, mesh=mesh).init(params)
    trainer = jd.execute(DATA_PARALLEL, loss_fn, mesh=mesh)
    state, _ = trainer.step(state, BATCH)

    assert trainer.put_batch(BATCH)["x"].sharding.spec == P("replica")
    assert trainer.readout(state)["up"].sharding == params["up"].sharding
    assert_close(trainer.readout(state), take_step())


@pytest.mark.medium
@pytest.mark.parametrize("order", [1, -1], ids=["to simulated workers", "from them"])
def test_checkpoints_of_an_axis_and_of_simulated_workers_restore_each_other(order, tmp_path):
    options = {"mesh": make_mesh("explicit"), "worker_axis": "data", "sharding": TENSOR_PARALLEL}
    on_axis = jd.execute(LOCAL_STEPS, loss_fn, **options), BATCH
    simulated = jd.execute(LOCAL_STEPS, loss_fn, workers=4), jd.data.shard_batch(BATCH, 4)
    (first, first_batch), (second, second_batch) = [on_axis, simulated][::order]

    state, _ = first.step(first.init(PARAMS), first_batch)
    jd.checkpoint.save(tmp_path, 1, state)
    state = jd.checkpoint.restore(tmp_path, second.abstract_state(PARAMS)).state
    state, _ = second.step(state, second_batch)
    assert_close(second.readout(state), take_local_steps(4, steps=2))


@pytest.mark.medium
@KINDS
def test_a_state_is_resized_to_another_mesh(kind):
    before = jd.execute(LOCAL_STEPS, loss_fn, mesh=make_mesh(kind), worker_axis="data")
    after = jd.execute(
        LOCAL_STEPS, loss_fn, mesh=make_mesh(kind, data=2, model=4), worker_axis="data"
    )
    state = before.init(place(PARAMS, before.mesh, TENSOR_PARALLEL))
    state, _ = jd.resize(state, before, after)
    for _ in range(2):
        state, _ = after.step(state, BATCH)
    assert_close(after.readout(state), take_local_steps(2, steps=2))
    assert after.readout(state)["up"].sharding == NamedSharding(after.mesh, P(None, "model"))


@KINDS
@pytest.mark.parametrize("is_function", [False, True], ids=["module", "function"])
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.medium
def test_an_annotated_module_with_statistics_and_dropout_equals_plain_jit(kind, is_function):
    def make_model():
        rngs = nnx.Rngs(key)
        layer = nnx.Linear(16, 32, rngs=rngs, kernel_metadata={"out_sharding": (None, "model")})
        return nnx.Sequential(layer, nnx.BatchNorm(32, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))

    def module_loss(model, x):
        return jnp.mean(jnp.sin(model(x)) ** 2)

    @nnx.jit
    def step_module(model, x):
        optimizer = nnx.Optimizer(model, SGD, wrt=nnx.Param)
        optimizer.update(model, nnx.grad(module_loss)(model, x))

    with jax.set_mesh(make_mesh()), jax.numpy_rank_promotion("allow"):
        key = jax.random.key(0)
        expected = make_model()
        for _ in range(3):
            step_module(expected, BATCH["x"])
    with jax.set_mesh(make_mesh(kind)), jax.numpy_rank_promotion("allow"):
        key = jax.random.key(0)
        trainer = jd.execute(DATA_PARALLEL, module_loss)
        model = train(trainer, make_model if is_function else make_model(), BATCH["x"], steps=3)

    assert model.layers[0].kernel.sharding.spec == P(None, "model")
    arrays = [jax.tree.leaves(nnx.state(x, nnx.Not(nnx.RngKey))) for x in (model, expected)]
    for ours, theirs in zip(*arrays, strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-6)


@pytest.mark.usefixtures("standard_promotion")
def test_microbatches_draw_different_masks():
    def return_masks(model, x):
        return model.layers[0].kernel[...].sum(), {"masks": jd.metrics.Rows(model.layers[1](x))}

    model = nnx.Sequential(nnx.Linear(1, 1, rngs=nnx.Rngs(0)), nnx.Dropout(0.5, rngs=nnx.Rngs(1)))
    trainer = jd.execute(DATA_PARALLEL, return_masks, accumulate=2)
    _, metrics = trainer.step(trainer.init(model), np.ones((2, 64), np.float32))
    assert not np.array_equal(*np.asarray(metrics["masks"]))


@KINDS
@FORMS
def test_without_a_mesh_a_trainer_takes_that_of_the_model(kind, worker_axis):
    mesh = make_mesh(kind, data=2, model=2)
    params = place(PARAMS, mesh, TENSOR_PARALLEL)
    trainer = jd.execute(
        LOCAL_STEPS if worker_axis else DATA_PARALLEL, loss_fn, worker_axis=worker_axis
    )
    model = train(trainer, params, steps=2)
    assert_close(model, take_local_steps(2 if worker_axis else 1, steps=2))
    assert model["up"].sharding == params["up"].sharding


def test_the_readout_of_one_trainer_starts_another_on_all_devices():
    model = train(jd.execute(DATA_PARALLEL, loss_fn))
    trainer = jd.execute(LOCAL_STEPS, loss_fn, worker_axis="data")
    trainer.init(model)
    assert trainer.workers == 8


def test_a_batch_with_other_slices_than_the_default_mesh_is_rejected():
    trainer = jd.execute(LOCAL_STEPS, loss_fn, worker_axis="data")
    with pytest.raises(jd.Refused, match="4 slices along 'data'.* 8 workers.* mesh="):
        train(trainer, batch=place(BATCH, make_mesh(), P("data")))


@FORMS
@pytest.mark.parametrize("sizes", [{"data": 8}, {"data": 4, "model": 2}], ids=str)
def test_a_loop_computes_with_the_step_number_under_explicit_axes(sizes, worker_axis):
    with jax.set_mesh(make_mesh("explicit", **sizes)):
        algorithm = LOCAL_STEPS if worker_axis else DATA_PARALLEL
        trainer = jd.execute(algorithm, loss_fn, worker_axis=worker_axis)
        state = trainer.init(PARAMS)
        assert state.step % 2 == 0
        state, _ = trainer.step(state, BATCH)
        assert state.step % 2 == 1


def test_a_split_model_is_not_moved_to_the_default_mesh_for_want_of_the_worker_axis():
    trainer = jd.execute(LOCAL_STEPS, loss_fn, worker_axis="data")
    with pytest.raises(jd.Refused, match="worker_axis='dp'"):
        trainer.init(place(PARAMS, make_mesh(dp=4, model=2), TENSOR_PARALLEL))


@pytest.mark.parametrize("worker_axis", [None, "data"])
def test_steps_and_evaluations_keep_the_types_of_a_placed_batch(worker_axis):
    def check_types(w, batch):
        specs = jax.tree.map(lambda x: jax.typeof(x).sharding.spec, batch)
        assert specs == {"x": P("data", "sequence"), "shared": P(None)}
        return jnp.mean(w * batch["x"]), (batch["x"], [None])

    mesh = make_mesh("explicit", data=4, sequence=2)
    batch = place(
        {"x": BATCH["x"], "shared": np.ones(8)}, mesh, {"x": P("data", "sequence"), "shared": P()}
    )
    options = {"worker_axis": "data", "batch_axes": {"shared": None}} if worker_axis else {}
    trainer = jd.execute(DATA_PARALLEL, check_types, mesh=mesh, **options)
    state, metrics = trainer.step(trainer.init(np.float32(1)), batch)
    np.testing.assert_array_equal(metrics["aux"][0], BATCH["x"])

    loss, _ = trainer.evaluate(state, check_types, batch).readout
    mean = np.float64(BATCH["x"]).mean()
    np.testing.assert_allclose(loss, (1 - RATE * mean) * mean, rtol=1e-5)


def test_an_axis_that_a_placed_batch_leaves_idle_gets_a_warning():
    trainer = jd.execute(DATA_PARALLEL, loss_fn, mesh=make_mesh())
    state = trainer.abstract_state(PARAMS)
    with pytest.warns(UserWarning, match=r"axes \['model'\].* P\(\('data', 'model'\)\)"):
        trainer.check(state, place(BATCH, trainer.mesh, P("data")))
    trainer.check(state, place(BATCH, trainer.mesh, P(("data", "model"))))


@pytest.mark.parametrize(
    ("split", "specs"),
    [
        (lambda x: x, [P("fsdp"), P("fsdp")]),
        (lambda x: jax.lax.with_sharding_constraint(x, P(None, "fsdp")), [P(None, "fsdp"), P()]),
        (
            lambda x: jax.device_put(x, NamedSharding(make_mesh(fsdp=8), P(None, "fsdp"))),
            [P(None, "fsdp"), P()],
        ),
    ],
    ids=["no layout", "constraint", "device_put"],
)
def test_the_axis_fsdp_shards_only_a_model_that_has_no_layout_of_its_own(split, specs):
    trainer = jd.execute(DATA_PARALLEL, loss_fn, mesh=make_mesh(fsdp=8))
    state = trainer.init(lambda: [split(jnp.ones((64, 32))), jnp.ones((64, 32))])
    assert [x.sharding.spec for x in trainer.readout(state)] == specs


def test_the_placement_of_a_linen_model_counts_if_its_axis_rules_are_gone():
    mesh = make_mesh()
    box = nn.LogicallyPartitioned(place(PARAMS["up"], mesh, P(None, "model")), ("embed", "mlp"))
    state = jd.execute(DATA_PARALLEL, loss_fn, mesh=mesh).abstract_state({"up": box})
    (kernel,) = jax.tree.leaves(state.shared.params)
    assert kernel.sharding.spec == P(None, "model")


@FORMS
def test_the_readout_shares_frozen_arrays(worker_axis):
    mesh = make_mesh("explicit")
    params = place(PARAMS, mesh, TENSOR_PARALLEL)
    algorithm = jd.local_sgd(SGD, period=1) if worker_axis else DATA_PARALLEL
    trainer = jd.execute(algorithm, loss_fn, mesh=mesh, worker_axis=worker_axis, frozen="up")
    state, _ = trainer.step(trainer.init(params, share_frozen=True), BATCH)
    model = trainer.readout(state, share_frozen=True)

    assert_close(model, {**take_local_steps(trainer.workers), "up": PARAMS["up"]})
    buffers = [x["up"].addressable_shards[0].data.unsafe_buffer_pointer() for x in (model, params)]
    assert buffers[0] == buffers[1]


@pytest.mark.parametrize(
    "algorithm",
    [
        LOCAL_STEPS,
        jd.gossip(SGD, jd.topology.ring(4)),
        jd.sharded_all_reduce(SGD),
        jd.all_reduce(SGD, compressor=jd.compress.int8()),
    ],
    ids=["diloco", "gossip", "sharded", "compressed"],
)
def test_an_algorithm_that_needs_workers_says_so_in_one_line(algorithm):
    with pytest.raises(jd.Refused, match=r"^\w+ needs workers.*worker_axis='fsdp'.*workers=N.*\Z"):
        jd.execute(algorithm, loss_fn, mesh=make_mesh(fsdp=4, tp=2))


def test_an_average_of_the_weights_needs_no_workers():
    trainer = jd.execute(jd.averaged(DATA_PARALLEL, decay=0.5), loss_fn)
    state, _ = trainer.step(trainer.init(PARAMS), BATCH)
    assert_close(jax.tree.map(lambda x: x[0], trainer.gradient_at(state)), take_step())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"workers": 2.5, "worker_axis": "data"}, "workers=2.5 is not a number of workers"),
        ({"worker_axis": "batch"}, r"the mesh has the axes \('data', 'model'\)"),
        ({"worker_axis": ("data", "model")}, "expected the name of one mesh axis"),
        ({"reproducible": True}, "reproducible=True needs workers"),
        ({"mesh": (4, 2)}, "mesh is a tuple"),
    ],
)
def test_contradictory_arguments_are_rejected(options, message):
    with pytest.raises(jd.Refused, match=message):
        jd.execute(DATA_PARALLEL, loss_fn, **{"mesh": make_mesh(), **options})


def test_an_axis_worker_beside_the_worker_axis_is_rejected():
    mesh = Mesh(np.reshape(jax.devices(), (4, 2)), ("worker", "data"))
    with pytest.raises(jd.Refused, match="has an axis 'worker'"):
        jd.execute(DATA_PARALLEL, loss_fn, mesh=mesh, worker_axis="data")


@pytest.mark.parametrize(
    ("make_batch", "message"),
    [
        (lambda mesh: np.ones((6, 4)), "6 examples, which 4 workers cannot share"),
        (lambda mesh: (np.ones(8), np.ones(4)), "different numbers of examples"),
        (lambda mesh: (np.ones(8), np.ones(3)), "expected one number of examples"),
        (lambda mesh: place(np.ones((4, 8)), mesh, P(None, "data")), "write batch_axes=1"),
        (lambda mesh: {"text": np.array(["a"] * 4)}, "expected numbers"),
        (lambda mesh: {}, "holds no arrays"),
    ],
)
def test_a_batch_that_the_workers_cannot_share_is_rejected(make_batch, message):
    trainer = jd.execute(LOCAL_STEPS, loss_fn, mesh=make_mesh(), worker_axis="data")
    with pytest.raises(jd.Refused, match=message):
        trainer.step(trainer.abstract_state(PARAMS), make_batch(trainer.mesh))
