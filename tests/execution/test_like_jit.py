"""What works under `jax.jit` works in a trainer with global batches, and costs no more."""

import itertools
import traceback

import flax.struct
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from jax.experimental import io_callback
from jax.sharding import Mesh, NamedSharding, auto_axes
from jax.sharding import PartitionSpec as P
from stand_ins.user_meshes import TYPES, make_mesh

import jaxdist as jd
from jaxdist.audit import hlo, traffic

pytestmark = pytest.mark.usefixtures("standard_promotion")
RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(16, 8)).astype(np.float32)
W = RANDOM.normal(size=(8, 4)).astype(np.float32)
DATA_PARALLEL = jd.all_reduce(optax.sgd(0.1))
KINDS = pytest.mark.parametrize("kind", TYPES)
FORMS = pytest.mark.parametrize("worker_axis", [None, "data"])


def plain_loss(w, x):
    return jnp.mean((x @ w) ** 2)


def assert_takes_the_step(trainer, params=W, read=lambda w: w):
    state, _ = trainer.step(trainer.init(params), X)
    expected = W - 0.1 * 2 * X.T.astype(np.float64) @ (X @ W) / (len(X) * W.shape[1])
    np.testing.assert_allclose(read(trainer.readout(state)), expected, rtol=1e-5, atol=1e-6)
    return state


def with_callback(w, x):
    shape = jax.ShapeDtypeStruct(x.shape, x.dtype)
    return plain_loss(w, jax.pure_callback(np.negative, shape, x, vmap_method="expand_dims"))


def with_io_callback(w, x):
    return plain_loss(w, io_callback(np.negative, jax.ShapeDtypeStruct(x.shape, x.dtype), x))


def with_imported_auto_axes(w, x):
    return auto_axes(plain_loss, out_sharding=P())(w, x)


def with_closure_in_a_map(w, x, step):
    sign = jnp.where(step < 0, 1.0, -1.0)
    rows = P("data")
    return plain_loss(w, jax.shard_map(lambda x: sign * x, in_specs=rows, out_specs=rows)(x))


@pytest.mark.medium
@FORMS
@pytest.mark.parametrize(
    ("loss", "kind"),
    [
        *itertools.product([with_callback, with_imported_auto_axes], TYPES),
        (with_io_callback, "automatic"),
        (with_closure_in_a_map, "automatic"),
    ],
)
def test_a_loss_that_jit_accepts_takes_its_step(loss, worker_axis, kind):
    with jax.set_mesh(make_mesh(kind, data=2, model=2)):
        assert_takes_the_step(jd.execute(DATA_PARALLEL, loss, worker_axis=worker_axis))


@pytest.mark.medium
@KINDS
@FORMS
def test_each_worker_prints_once(worker_axis, kind, capsys):
    def loss(w, x):
        jax.debug.print("rows {}", jnp.ones_like(x[:, 0]).sum())
        return plain_loss(w, x)

    with jax.set_mesh(make_mesh(kind, data=2, model=2)):
        trainer = jd.execute(DATA_PARALLEL, loss, worker_axis=worker_axis)
        state = assert_takes_the_step(trainer)
        capsys.readouterr()
        jax.block_until_ready(trainer.step(state, X))
    jax.effects_barrier()
    assert capsys.readouterr().out.count(f"rows {16 / trainer.workers}") == trainer.workers


@KINDS
@FORMS
def test_the_loss_is_traced_once_and_its_error_is_short(worker_axis, kind):
    shapes = []

    def loss(w, x):
        shapes.append(x.shape)
        return plain_loss(w, x)

    with jax.set_mesh(make_mesh(kind, data=2, model=2)):
        trainer = jd.execute(DATA_PARALLEL, loss, worker_axis=worker_axis)
        state = assert_takes_the_step(trainer)
        state, _ = trainer.step(state, trainer.put_batch(X))
        assert len(shapes) == (1 if worker_axis is None else 2)  # a slice, and the whole batch

        with pytest.raises(TypeError) as error:
            trainer.step(state, X.T)
    lines = "".join(traceback.format_exception(error.value)).splitlines()
    assert len(lines) <= 60
    assert any("in plain_loss" in line for line in lines)


def test_a_batch_from_the_host_does_not_inherit_the_layout_of_an_earlier_one():
    mesh = make_mesh("automatic", a=2, b=2)
    trainer = jd.execute(DATA_PARALLEL, plain_loss, mesh=mesh)
    with pytest.warns(UserWarning, match="whose devices all compute the same"):
        trainer.step(trainer.init(W), jax.device_put(X, NamedSharding(mesh, P("b"))))
    assert trainer.put_batch(X).sharding.spec == P(("a", "b"))


@KINDS
def test_without_workers_the_state_is_on_the_users_mesh(kind):
    mesh = make_mesh(kind, data=2, model=2)
    state = assert_takes_the_step(jd.execute(DATA_PARALLEL, plain_loss, mesh=mesh))
    assert {x.sharding.mesh for x in jax.tree.leaves(state)} == {mesh}


@KINDS
@FORMS
def test_a_function_makes_the_model_on_a_mesh_that_is_not_set(worker_axis, kind):
    mesh = make_mesh(kind, data=2, fsdp=2)
    trainer = jd.execute(DATA_PARALLEL, plain_loss, mesh=mesh, worker_axis=worker_axis)
    state = trainer.init(lambda: jnp.ones((8, 4)))
    assert trainer.step(state, np.ones_like(X))[1]["loss"] == 64


def test_a_layer_with_a_map_still_works_in_the_users_jit_after_a_training():
    layer = jax.shard_map(jnp.negative, in_specs=P("data"), out_specs=P("data"))

    def loss(w, x):
        return plain_loss(w, layer(x))

    with jax.set_mesh(make_mesh("automatic", data=4)):
        assert_takes_the_step(jd.execute(DATA_PARALLEL, loss, worker_axis="data"))
        np.testing.assert_array_equal(jax.jit(layer)(X), -X)


@FORMS
def test_linen_attention_with_partitioned_kernels_trains_without_a_set_mesh(worker_axis):
    init = nn.with_partitioning(nn.initializers.zeros, ("data", None, None))
    heads = nn.DenseGeneral((2, 2), kernel_init=init, use_bias=False)
    params = jax.tree.map(lambda x: W.reshape(x.shape), heads.init(jax.random.key(0), X))
    mesh = Mesh(jax.devices()[:2], ("data",))

    def loss(params, x):
        x = jax.lax.with_sharding_constraint(x, NamedSharding(mesh, P("data")))
        return jnp.mean(heads.apply(params, x) ** 2)

    trainer = jd.execute(DATA_PARALLEL, loss, mesh=mesh, worker_axis=worker_axis)
    assert_takes_the_step(trainer, params, lambda x: np.reshape(*jax.tree.leaves(x), W.shape))


def test_a_dict_whose_entries_are_attributes_trains():
    class Bag(dict):
        __getattr__ = dict.__getitem__

    jax.tree_util.register_pytree_node(Bag, lambda x: ([x.w], None), lambda _, x: Bag(w=x[0]))
    with jax.set_mesh(make_mesh("explicit", data=2)):
        trainer = jd.execute(DATA_PARALLEL, lambda bag, x: plain_loss(bag.w, x))
        assert_takes_the_step(trainer, Bag(w=W), lambda bag: bag.w)


@flax.struct.dataclass
class Means:
    value: jax.Array


@FORMS
def test_aux_may_be_any_pytree_unless_it_could_be_the_state_of_the_model(worker_axis):
    def loss(model, x):
        return plain_loss(model["w"], x), (Means(x.mean()), {"x": x})

    trainer = jd.execute(DATA_PARALLEL, loss, worker_axis=worker_axis)
    means, others = trainer.step(trainer.init({"w": W}), X)[1]["aux"]
    np.testing.assert_allclose(means.value, X.mean(), rtol=1e-5)
    np.testing.assert_array_equal(others["x"], X)

    trainer = jd.execute(DATA_PARALLEL, loss, worker_axis=worker_axis, mutable="mean")
    with pytest.raises(jd.Refused, match="with a dict of metrics"):
        trainer.step(trainer.init({"w": W, "mean": W}), X)


def place_momentum(move):
    inner = optax.sgd(0.1, momentum=0.9)

    def update(grads, state, params):
        updates, state = inner.update(move(grads, False), move(state, False))
        return updates, move(state, True)

    return optax.GradientTransformation(lambda params: move(inner.init(params), True), update)


@pytest.mark.medium
@KINDS
@FORMS
def test_weights_and_moments_stay_in_the_memory_of_the_host(worker_axis, kind):
    def move(tree, is_stored):
        return jax.device_put(tree, jax.memory.Space.Host if is_stored else jax.memory.Space.Device)

    def loss(params, x):
        return plain_loss(params["w"] * move(params["ones"], False), x)

    mesh = make_mesh(kind, data=2, model=2)
    ones = jax.device_put(np.ones_like(W), NamedSharding(mesh, P(), memory_kind="pinned_host"))
    algorithm = jd.all_reduce(place_momentum(move))
    trainer = jd.execute(algorithm, loss, mesh=mesh, worker_axis=worker_axis, frozen="ones")
    params = {"w": W, "ones": ones}
    for state in (
        assert_takes_the_step(trainer, params, lambda params: params["w"]),
        trainer.abstract_state(params),
    ):
        kinds = [x.sharding.memory_kind for x in jax.tree.leaves(state) if x.ndim]
        assert sorted(kinds) == ["device", "pinned_host", "pinned_host"]
    assert trainer.readout(trainer.init(params))["ones"].sharding.memory_kind == "pinned_host"


@pytest.mark.medium
@KINDS
def test_workers_with_their_own_models_train_weights_and_moments_of_the_host(kind):
    mesh = make_mesh(kind, data=2, model=2)
    on_host = NamedSharding(mesh, P(), memory_kind="pinned_host")

    def move(tree, is_stored):
        return jax.device_put(tree, on_host if is_stored else jax.memory.Space.Device)

    algorithm = jd.diloco(place_momentum(move), optax.sgd(1.0), period=1)
    trainer = jd.execute(algorithm, plain_loss, mesh=mesh, worker_axis="data")
    state = assert_takes_the_step(trainer, jax.device_put(W, on_host))
    assert {x.sharding.memory_kind for x in jax.tree.leaves(state) if x.ndim} == {"pinned_host"}


@pytest.mark.medium
@KINDS
@FORMS
def test_an_optimizer_may_call_a_kernel_in_a_map(worker_axis, kind):
    mesh = make_mesh(kind, data=2, model=2)
    kernel = jax.shard_map(lambda x: -0.1 * x, mesh=mesh, in_specs=P("model"), out_specs=P("model"))
    algorithm = jd.all_reduce(optax.stateless(lambda grads, _: kernel(grads)))
    trainer = jd.execute(algorithm, plain_loss, mesh=mesh, worker_axis=worker_axis)
    weights = jax.device_put(W, NamedSharding(mesh, P("model")))
    if kind == "explicit" and worker_axis:
        with pytest.raises(jd.Refused, match="use a mesh with automatic axes"):
            trainer.init(weights)
    else:
        assert_takes_the_step(trainer, weights)


@pytest.mark.medium
def test_explicit_axes_within_a_loss_train_or_are_rejected_in_one_line():
    def loss(w, x):
        product = jax.sharding.explicit_axes(jnp.matmul, in_sharding=(P("data"), P(None, "model")))
        return jnp.mean(product(x, w) ** 2)

    with jax.set_mesh(make_mesh("automatic", data=2, model=2)):
        assert_takes_the_step(jd.execute(DATA_PARALLEL, loss))
        with pytest.raises(jd.Refused, match="use a mesh with explicit axes"):
            assert_takes_the_step(jd.execute(DATA_PARALLEL, loss, worker_axis="data"))


@KINDS
def test_the_rows_of_an_evaluation_stay_on_their_devices(kind):
    with jax.set_mesh(make_mesh(kind, data=4)):
        trainer = jd.execute(DATA_PARALLEL, plain_loss, worker_axis="data")
        rows = trainer.evaluate(trainer.init(W), lambda w, x: x @ w, X).readout
    assert rows.addressable_shards[0].data.shape == (4, 4)


@pytest.mark.medium
@KINDS
@FORMS
def test_an_optimizer_keeps_the_layout_of_its_moments(worker_axis, kind):
    split = jax.sharding.reshard if kind == "explicit" else jax.lax.with_sharding_constraint

    def move(tree, is_stored):
        return split(tree, P("model") if is_stored else P())

    mesh = make_mesh(kind, data=2, model=2)
    algorithm = jd.all_reduce(place_momentum(move))
    trainer = jd.execute(algorithm, plain_loss, mesh=mesh, worker_axis=worker_axis)
    if kind == "explicit" and worker_axis:
        with pytest.raises(jd.Refused, match="write jax.lax.with_sharding_constraint"):
            trainer.init(W)
        return
    state = assert_takes_the_step(trainer)
    shards = [x.addressable_shards[0].data.shape for x in jax.tree.leaves(state) if x.ndim]
    assert shards == [(8, 4), (4, 4)]


def count_work(lowered):
    compiled = lowered.compile()
    sent = sum(x.sent * x.times for x in traffic.transfers(hlo.parse(compiled.as_text())))
    return compiled.cost_analysis()["flops"], sent


@pytest.mark.medium
def test_fsdp_by_reshard_sends_what_it_sends_under_jit():
    def loss(w, x):
        return plain_loss(jax.sharding.reshard(w, P()), x)

    with jax.set_mesh(make_mesh("explicit", fsdp=4)):
        w = jax.device_put(W, P(None, "fsdp"))
        x = jax.device_put(np.tile(X, (64, 1)), P("fsdp"))
        step = jax.jit(lambda w, x: (w - 0.1 * jax.grad(loss)(w, x), loss(w, x)))
        _, expected = count_work(step.lower(w, x))
        _, sent = count_work(jd.execute(DATA_PARALLEL, loss).lower(w, x))
    assert sent <= 1.1 * expected


@pytest.mark.medium
def test_microbatches_stay_split_along_time():
    def count_flops(accumulate):
        batch = jax.device_put(np.ones((2 * accumulate, 256, 8), np.float32), P("data", "time"))
        trainer = jd.execute(DATA_PARALLEL, plain_loss, accumulate=accumulate)
        return count_work(trainer.lower(jax.device_put(W, P()), batch))[0]

    with jax.set_mesh(make_mesh("automatic", data=2, time=4)):
        assert count_flops(4) <= 1.1 * count_flops(1)  # XLA counts the body of a loop once.


@pytest.mark.medium
@KINDS
@FORMS
def test_data_parallelism_evaluates_each_example_once(worker_axis, kind):
    seen = []

    def metric(w, x):
        def count(rows):
            jax.debug.callback(lambda rows: seen.append(len(rows)), rows)
            return rows

        return plain_loss(w, jax.shard_map(count, in_specs=P("data"), out_specs=P("data"))(x))

    with jax.set_mesh(make_mesh(kind, data=4)):
        trainer = jd.execute(DATA_PARALLEL, plain_loss, worker_axis=worker_axis)
        result = jax.block_until_ready(trainer.evaluate(trainer.init(W), metric, X))
    jax.effects_barrier()
    assert seen == [4] * 4
    expected = np.mean((X.astype(np.float64) @ W) ** 2)
    np.testing.assert_allclose(result.workers, [expected] * trainer.workers, rtol=1e-5)
    np.testing.assert_allclose(result.readout, expected, rtol=1e-5)
