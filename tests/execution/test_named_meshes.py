"""A model's constraints, types and `shard_map` work as written, also if they name the user's mesh."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from stand_ins.user_meshes import (
    BATCH,
    PARAMS,
    RATE,
    TENSOR_PARALLEL,
    assert_close,
    make_mesh,
    masked_mean,
    place,
    take_local_steps,
)

import jaxdist as jd

HIDDEN = P("data", "model")


def with_hidden(change):
    return lambda params, x: jnp.tanh(change(x @ params["up"])) @ params["down"]


def with_constraint(mesh):
    return with_hidden(lambda x: lax.with_sharding_constraint(x, NamedSharding(mesh, HIDDEN)))


def with_bare_constraint(mesh):
    return with_hidden(lambda x: lax.with_sharding_constraint(x, HIDDEN))


def with_inner_jit(mesh):
    return with_hidden(jax.jit(lambda x: x, out_shardings=NamedSharding(mesh, HIDDEN)))


def with_device_put(mesh):
    return with_hidden(lambda x: jax.device_put(x, NamedSharding(mesh, HIDDEN)))


def with_constant(mesh):
    ones = place(jnp.ones((1, 32)), mesh, P(None, "model"))
    return with_hidden(lambda x: x * ones)


def with_constrained_gradient(mesh):
    identity = jax.custom_vjp(lambda x: x)
    constrain = partial(lax.with_sharding_constraint, shardings=NamedSharding(mesh, HIDDEN))
    identity.defvjp(lambda x: (x, None), lambda _, cotangent: (constrain(cotangent),))
    return with_hidden(identity)


def apply_shard(params, x):
    return lax.psum(jnp.tanh(x @ params["up"]) @ params["down"], "model")


def with_shard_map(mesh):
    specs = TENSOR_PARALLEL, P("data")
    return jax.shard_map(apply_shard, mesh=mesh, in_specs=specs, out_specs=P("data"))


def with_bare_shard_map(mesh):
    return jax.shard_map(apply_shard, in_specs=(TENSOR_PARALLEL, P("data")), out_specs=P("data"))


def with_inferred_shard_map(mesh):
    return jax.shard_map(apply_shard, mesh=mesh, out_specs=P("data"))


def with_axis_index(mesh):
    def apply(params, x):
        down = lax.dynamic_slice_in_dim(params["down"], 16 * lax.axis_index("model"), 16)
        return apply_shard({**params, "down": down}, x)

    specs = {**TENSOR_PARALLEL, "down": P()}, P("data")
    return jax.shard_map(apply, mesh=mesh, in_specs=specs, out_specs=P("data"))


def with_types(mesh):
    def apply(params, x):
        assert jax.typeof(x).sharding.spec == P("data", None)
        hidden = lax.with_sharding_constraint(x @ params["up"], HIDDEN)
        hidden = jax.sharding.reshard(jnp.tanh(hidden), NamedSharding(mesh, HIDDEN))
        return jnp.dot(hidden, params["down"], out_sharding=NamedSharding(mesh, P("data")))

    return apply


def with_automatic_part(mesh):
    def apply(params, x):
        hidden = jnp.tanh(jnp.dot(x, params["up"], out_sharding=HIDDEN))
        output = NamedSharding(mesh, P("data"))
        return jax.sharding.auto_axes(jnp.dot, out_sharding=output)(hidden, params["down"])

    return apply


AUTOMATIC = [with_constraint, with_bare_constraint, with_inner_jit, with_constrained_gradient]
AUTOMATIC += [with_device_put, with_constant, with_shard_map, with_bare_shard_map, with_axis_index]
EXPLICIT = [with_types, with_automatic_part, with_shard_map, with_inferred_shard_map]
EXPLICIT += [with_constant, with_device_put]
MODELS = [("automatic", x) for x in AUTOMATIC] + [("explicit", x) for x in EXPLICIT]


def make_loss(apply):
    return lambda params, batch: masked_mean(apply(params, batch["x"]), batch)


def train(loss_fn, mesh, params, batch, **options):
    algorithm = jd.all_reduce(optax.sgd(RATE))
    if options:
        algorithm = jd.local_sgd(optax.sgd(RATE), period=1)
    trainer = jd.execute(algorithm, loss_fn, mesh=mesh, **options)
    state, _ = trainer.step(trainer.init(params), batch)
    assert_close(trainer.readout(state), take_local_steps(trainer.workers))
    return trainer, state


@pytest.mark.parametrize("options", [{}, {"worker_axis": "data"}], ids=["plain", "workers"])
@pytest.mark.parametrize(("kind", "make"), MODELS, ids=lambda x: getattr(x, "__name__", x))
def test_a_model_that_names_its_mesh_trains_and_is_evaluated(kind, make, options):
    mesh = make_mesh(kind)
    loss_fn = make_loss(make(mesh))
    params = place(PARAMS, mesh, TENSOR_PARALLEL)
    batch = place(BATCH, mesh, P("data"))
    trainer, state = train(loss_fn, mesh, params, batch, **options)

    result = trainer.evaluate(state, loss_fn, batch)
    assert result.readout == pytest.approx(float(plain_loss(trainer.readout(state))), rel=1e-5)


def plain_loss(params):
    return make_loss(with_hidden(lambda x: x))(jax.device_get(params), BATCH)


@pytest.mark.parametrize("make", [with_shard_map, with_bare_shard_map])
def test_a_mapped_function_works_under_plain_jit_before_and_after_a_trainer_has_called_it(make):
    mesh = make_mesh()
    params = place(PARAMS, mesh, TENSOR_PARALLEL)
    for is_called_before in (False, True):
        loss_fn = make_loss(make(mesh))
        with jax.set_mesh(mesh):
            if is_called_before:
                jax.eval_shape(loss_fn, params, BATCH)
            train(loss_fn, mesh, params, BATCH)
            loss = jax.jit(lambda *x, loss_fn=loss_fn: loss_fn(*x))(params, BATCH)
        assert loss == pytest.approx(float(plain_loss(PARAMS)), rel=1e-5)


@pytest.mark.parametrize("options", [{}, {"worker_axis": "data"}], ids=["plain", "workers"])
def test_a_mesh_may_mix_explicit_and_automatic_axes(options):
    def apply(params, x):
        x = jax.sharding.reshard(x, P("data"))
        hidden = lax.with_sharding_constraint(x @ params["up"], P(None, "model"))
        return jnp.tanh(hidden) @ params["down"]

    mesh = jax.make_mesh((4, 2), ("data", "model"), axis_types=(AxisType.Explicit, AxisType.Auto))
    train(make_loss(apply), mesh, place(PARAMS, mesh, TENSOR_PARALLEL), BATCH, **options)


def test_a_constraint_may_name_the_axis_worker():
    mesh = make_mesh(worker=4, model=2)
    hidden = NamedSharding(mesh, P("worker", "model"))
    loss_fn = make_loss(with_hidden(lambda x: lax.with_sharding_constraint(x, hidden)))
    params = place(PARAMS, mesh, TENSOR_PARALLEL)
    train(loss_fn, mesh, params, jd.data.shard_batch(BATCH, 8), workers=8)


def test_a_map_that_takes_its_specs_from_a_type_gets_those_of_jit():
    def center_each_shard(w, x):
        spec = jax.typeof(x).sharding.spec
        centered = jax.shard_map(lambda y: y - y.mean(), in_specs=spec, out_specs=spec)(w * x)
        return jnp.mean(centered**2)

    x = np.arange(32, dtype=np.float32)
    trainer = jd.execute(
        jd.all_reduce(optax.sgd(RATE)), center_each_shard, mesh=make_mesh("explicit", data=8)
    )
    _, metrics = trainer.step(trainer.init(np.float32(1)), x)
    assert metrics["loss"] == pytest.approx(x.reshape(8, 4).var(1).mean())


def make_summing_trainer(reduce):
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:4]), ("data",))

    @jax.shard_map(mesh=mesh, in_specs=(P(), P("data")), out_specs=P())
    def loss_fn(w, x):
        return reduce(w * x)

    algorithm = jd.all_reduce(optax.sgd(1.0))
    return jd.execute(algorithm, lambda w, x: loss_fn(w, x), mesh=mesh, worker_axis="data")


# Four workers have four examples each, so the value of a divisor does not tell which of the two it is.
EXAMPLES = np.arange(32, dtype=np.float32).reshape(16, 2)
MEANS = {
    "pmean": lambda y: lax.pmean(y.mean(), "data"),
    "axis_size": lambda y: lax.psum(y.mean(), "data") / lax.axis_size("data"),
    "count": lambda y: lax.psum(y.sum(), "data") / lax.psum(jnp.ones_like(y).sum(), "data"),
    "size": lambda y: lax.psum(y.mean(1).sum(), "data") / lax.psum(len(y), "data"),
    "rows": lambda y: lax.psum(y.sum() / 2, "data") / lax.psum(len(y), "data"),
}
TOO_SMALL = {
    "mean": lambda y: lax.psum(y.mean(), "data") / 4,
    "factor": lambda y: 1 / 4 * lax.psum(y.mean(), "data"),
    "sum": lambda y: lax.psum(y.sum(), "data") / (y.size * 4),
}


@pytest.mark.parametrize("name", MEANS)
def test_a_mean_along_the_axis_of_the_workers_is_that_of_the_whole_batch(name):
    trainer = make_summing_trainer(MEANS[name])
    state, _ = trainer.step(trainer.init(np.float32(0)), EXAMPLES)
    assert trainer.readout(state) == -EXAMPLES.mean()


@pytest.mark.parametrize("name", TOO_SMALL)
def test_a_sum_that_is_divided_by_the_size_of_the_workers_axis_is_rejected(name):
    trainer = make_summing_trainer(TOO_SMALL[name])
    with pytest.raises(jd.Refused, match=r"4 times too small; write jax\.lax\.pmean"):
        trainer.check(trainer.abstract_state(np.float32(0)), EXAMPLES)


def test_a_step_with_nested_maps_runs_inside_the_users_jit():
    with jax.set_mesh(make_mesh()):
        algorithm = jd.local_sgd(optax.sgd(RATE), period=1)
        trainer = jd.execute(algorithm, lambda w, x: jnp.mean(w[None] * x), worker_axis="data")
        w = np.zeros((64, 64), np.float32)  # The devices of a worker each send a share of it.
        state, _ = jax.jit(trainer.step)(trainer.init(w), np.ones((8, 64, 64), np.float32))
        np.testing.assert_allclose(trainer.readout(state), -RATE / w.size, rtol=1e-5)


def test_a_map_over_a_mesh_that_the_trainer_lacks_is_told_how_to_pass_it():
    trainer = jd.execute(jd.all_reduce(optax.sgd(RATE)), make_loss(with_shard_map(make_mesh())))
    with pytest.raises(ValueError, match="mesh as mesh="):
        trainer.lower(PARAMS, BATCH)


def test_a_constraint_is_not_dropped():
    mesh = make_mesh()
    columns = NamedSharding(mesh, P(None, ("data", "model")))
    loss_fn = make_loss(with_hidden(lambda x: lax.with_sharding_constraint(x, columns)))
    trainer = jd.execute(jd.all_reduce(optax.sgd(RATE)), loss_fn, mesh=mesh)
    assert '[{}, {"data", "model"}]' in trainer.lower(PARAMS, BATCH).as_text()


def test_jax_is_unpatched_after_a_step():
    mesh = make_mesh()
    train(make_loss(with_shard_map(mesh)), mesh, PARAMS, BATCH)
    other = make_mesh(worker=1, data=4, model=2)
    with jax.set_mesh(other), pytest.raises(ValueError, match="should match the mesh"):
        jax.eval_shape(with_shard_map(mesh), PARAMS, BATCH["x"])


@pytest.mark.medium
def test_workers_that_share_devices_take_a_constraint_on_explicit_axes():
    mesh = jax.make_mesh((2, 2), ("data", "model"), axis_types=(AxisType.Explicit,) * 2)

    def train(constrain):
        def loss(w, x, key):
            hidden = constrain(jnp.dot(x, w, out_sharding=HIDDEN))
            return jnp.mean(hidden**2 * jax.random.uniform(key))

        algorithm = jd.local_sgd(optax.sgd(RATE), period=5)
        trainer = jd.execute(algorithm, loss, mesh=mesh, worker_axis="data", workers=4)
        x = np.arange(32, dtype=np.float32).reshape(8, 4) / 32
        state, _ = trainer.step(trainer.init(np.ones((4, 4), np.float32)), x)
        return np.asarray(state.local.params)

    constrained = train(lambda x: lax.with_sharding_constraint(x, HIDDEN))
    np.testing.assert_allclose(constrained, train(lambda x: x), rtol=1e-6)
