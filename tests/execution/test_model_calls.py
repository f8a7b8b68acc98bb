"""What a loss may do with its model: carry keys, update any part of it, and use the axes of its worker."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from flax import linen as nn
from flax import nnx
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from support.call_forms import in_every_form, in_every_form_with_workers

import jaxdist as jd
from jaxdist.execution.sharding.state_sharding import default_mesh

W = 2
SGD = jd.all_reduce(optax.sgd(0.1))
X = np.random.default_rng(0).normal(size=(W, 4, 8)).astype(np.float32)


def noisy(model, batch, key):
    later, now = jax.random.split(model["env"]["key"])
    noise = jax.random.normal(now)
    return model["w"] * noise, {"env": {"key": later}, "noise": noise}


def with_key():
    return {"w": jnp.ones(()), "env": {"key": jax.random.key(7)}}


@pytest.mark.medium
@pytest.mark.parametrize("options", [{}, {"average_mutable": True}])
@in_every_form_with_workers
def test_each_worker_carries_a_key_of_its_own(form, options):
    mesh = default_mesh(W, jax.devices()[:1])
    trainer = form.execute(
        SGD, noisy, workers=W, mesh=mesh, mutable="env/key", metrics="workers", **options
    )
    state = trainer.init(with_key())
    keys = [jax.random.fold_in(jax.random.key(7), worker) for worker in range(W)]
    for _ in range(3):
        state, metrics = trainer.step(state, X)
        keys, drawn = zip(*map(jax.random.split, keys), strict=True)
        expected = [*map(jax.random.normal, drawn)]
        np.testing.assert_allclose(metrics["workers"]["noise"], expected, rtol=1e-6)
    assert (trainer.evaluated_at(state)["env"]["key"] == jnp.stack(keys)).all()
    assert trainer.readout(state)["env"]["key"] != jax.random.key(7)


@pytest.mark.medium
@in_every_form_with_workers
def test_a_checkpoint_from_before_keys_advanced_opens(form, tmp_path):
    state = form.execute(SGD, noisy, workers=W, mutable="env").init(with_key())
    jd.checkpoint.save(tmp_path, 0, state._replace(local=state.local._replace(key_changes={})))
    changes = jd.checkpoint.restore(tmp_path, state).state.local.key_changes
    assert changes["env/key"].tolist() == [[0, 0]] * W


@pytest.mark.medium
@in_every_form
def test_weights_of_a_module_that_are_mutable_are_updated_in_place(form):
    class Pair(nnx.Module):
        def __init__(self):
            self.student, self.teacher = nnx.Param(jnp.ones(())), nnx.Param(jnp.zeros(()))

    def loss(pair, batch, key):
        pair.teacher[...] = (pair.teacher[...] + pair.student[...]) / 2
        return pair.student[...], {"teacher": jnp.ones(())}

    trainer = form.execute(SGD, loss, workers=W, mutable="teacher")
    state, metrics = trainer.steps(trainer.init(Pair()), np.stack([X, X]))
    np.testing.assert_allclose(trainer.readout(state).teacher[...], (0.5 + 0.9) / 2, rtol=1e-6)
    assert metrics["teacher"].tolist() == [1, 1]


@pytest.mark.parametrize("optimizer", ["custom_vjp", "custom_jvp"])
@in_every_form
def test_a_collective_in_a_custom_derivative_is_rejected(form, optimizer):
    same = getattr(jax, optimizer)(lambda x: x)
    if optimizer == "custom_vjp":
        same.defvjp(lambda x: (x, None), lambda _, g: (jax.lax.psum(g, "worker"),))
    else:
        same.defjvp(lambda x, t: (x[0], jax.lax.psum(t[0], "worker")))
    trainer = form.execute(SGD, lambda w, batch, key: (same(w).sum(), {}), workers=W)
    with pytest.raises(jd.Refused, match=r"a custom derivative in .* communicates .* global batch"):
        trainer.check(trainer.abstract_state(jnp.ones(2)), X)


@pytest.mark.medium
def test_one_worker_over_all_devices_has_the_loss_of_the_whole_batch(standard_promotion):
    def contrastive(w, x, key):
        logits = (x @ w) @ x.T
        return -jnp.mean(jnp.diag(jax.nn.log_softmax(logits))), {}

    w, whole = np.eye(8, dtype=np.float32), X.reshape(1, 8, 8)
    trainer = jd.execute(
        SGD, contrastive, workers=1, mesh=jax.make_mesh((1, 4), ("worker", "fsdp"))
    )
    assert trainer.put_batch(whole).addressable_shards[0].data.shape == (1, 2, 8)
    state, _ = trainer.step(trainer.init(w), whole)
    expected = w - 0.1 * jax.grad(lambda w: contrastive(w, whole[0], None)[0])(w)
    np.testing.assert_allclose(trainer.readout(state), expected, rtol=1e-5, atol=1e-6)


@pytest.mark.medium
@pytest.mark.parametrize("spread", [1, 2])
@in_every_form
def test_logical_axes_follow_their_rules_as_far_as_the_mesh_has_the_axes(form, spread):
    class Model(nn.Module):
        @nn.compact
        def __call__(self, x):
            init = nn.with_logical_partitioning(nn.initializers.ones, ("embed", "mlp"))
            y = nn.Dense(8, use_bias=False, kernel_init=init)(x)
            return nn.with_logical_constraint(y, ("batch", "mlp"))

    def loss(params, x, key):
        return jnp.mean(Model().apply(params, x) ** 2), {}

    params = Model().init(jax.random.key(0), X[0])
    (gradient,) = jax.tree.leaves(jax.grad(lambda p: loss(p, X.reshape(8, 8), None)[0])(params))
    mesh = jax.make_mesh((W, 2), ("worker", "fsdp")) if spread == 2 else None
    with nn.logical_axis_rules((("embed", "fsdp"), ("mlp", "tensor"), ("batch", "data"))):
        trainer = form.execute(SGD, loss, workers=W, mesh=mesh)
        with pytest.warns(
            UserWarning, match=r"name the axes \[.*'tensor'\].* replicated along them"
        ):
            state = trainer.init(params)
        (kernel,) = jax.tree.leaves(trainer.readout(trainer.step(state, X)[0]))
    assert kernel.addressable_shards[0].data.shape == (8 // spread, 8)
    np.testing.assert_allclose(kernel, 1 - 0.1 * gradient, rtol=1e-5)


def explicit_init(key):
    """Two matrices that are split as in Megatron-LM, by their types alone."""
    up = jax.random.normal(key, (8, 16), out_sharding=P(None, "tp"))
    return {"up": up / 4, "down": jnp.full((16, 8), 0.1, out_sharding=P("tp", None))}


def explicit_predict(params, x):
    hidden = jnp.dot(x, params["up"], out_sharding=P(None, "tp"))
    return jnp.dot(jnp.tanh(hidden), params["down"], out_sharding=P())


def explicit_loss(params, x, key):
    return jnp.mean((explicit_predict(params, x) - x) ** 2), {}


def by_hand():
    """The parameters after one step on one device, and their output."""
    params = {
        "up": jax.random.normal(jax.random.key(0), (8, 16)) / 4,
        "down": jnp.full((16, 8), 0.1),
    }
    gradient = jax.grad(lambda p: jnp.mean((jnp.tanh(X @ p["up"]) @ p["down"] - X) ** 2))(params)
    params = jax.tree.map(lambda x, g: np.asarray(x - 0.1 * g), params, gradient)
    return params, np.tanh(X[0] @ params["up"]) @ params["down"]


@pytest.mark.medium
@pytest.mark.parametrize(("devices", "options"), sample([(2, {}), (1, {}), (1, {"accumulate": 2})]))
def test_a_model_for_explicit_axes_trains_with_its_own_layout(devices, options):
    mesh = jax.make_mesh((devices, 2), ("worker", "tp"), axis_types=(AxisType.Explicit,) * 2)
    expected, output = by_hand()

    def loss(params, x, key):
        result = explicit_loss(params, x, key)
        assert jax.typeof(params["up"]).sharding.spec == P(None, "tp")
        return result

    with jax.set_mesh(mesh):
        trainer = jd.execute(SGD, loss, workers=W, mesh=mesh, **options)
        start = explicit_init(jax.random.key(0))
        state, _ = trainer.step(trainer.init(start), X)
        result, params = trainer.evaluate(state, explicit_predict, X[0]), trainer.readout(state)
    for name, x in params.items():
        assert 2 * x.addressable_shards[0].data.size == x.size
        np.testing.assert_allclose(x, expected[name], rtol=1e-5, atol=1e-6)
    for seen in (result.readout, np.asarray(result.workers)[1]):
        np.testing.assert_allclose(seen, output, rtol=1e-4, atol=1e-6)
    assert "all-gather" not in trainer.lower(start, X).compile().as_text()


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize("size", [1, 2])
def test_a_run_of_such_a_model_is_evaluated_sampled_and_exported(size, tmp_path):
    class Batches:
        workers = W

        def batch(self, step):
            return X

    def errors(params, x):
        return {"output": explicit_predict(params, x).sum(-1)}

    task = jd.tasks.Task(
        explicit_init,
        explicit_loss,
        Batches(),
        evaluations={"test": jd.tasks.evaluation.mean(errors, X[0], better="lower")},
        samples=lambda params, key: {"sum": f"{explicit_predict(params, X[0]).sum():.6f}"},
        predict=explicit_predict,
        example=X[0],
    )
    execution = jd.Execution(model_axes=(("tp", size),))
    made = jd.Experiment(
        algorithm=SGD, task=task, steps=1, workers=W, execution=execution, writers=()
    )
    outcome, output = jd.train(made, tmp_path, log=str), by_hand()[1]
    np.testing.assert_allclose(outcome.last["test/output"], output.sum(-1).mean(), rtol=1e-4)
    sampled = float((tmp_path / "samples" / "sum.txt").read_text())
    np.testing.assert_allclose(sampled, output.sum(), rtol=1e-4)
    assert jd.predict_scaling(lambda workers=W: made, workers=[W]).flops >= 2 * 2 * 4 * 8 * 16
    np.testing.assert_allclose(jd.load_model(tmp_path).predict(X[0]), output, rtol=1e-4, atol=1e-6)


def test_an_explicit_axis_that_the_mesh_lacks_is_rejected_with_a_suggested_fix():
    def loss(w, x, key):
        return jnp.dot(x, w, out_sharding=P(None, "tp")).sum(), {}

    trainer = jd.execute(SGD, loss, workers=W)
    with pytest.raises(
        jd.Refused, match=r"names a mesh axis.*tp.*if need be with size 1.*\"tp\", 1"
    ):
        trainer.check(trainer.abstract_state(jnp.ones((8, 8))), X)


@pytest.mark.medium
@in_every_form_with_workers
def test_privacy_rejects_statistics_of_the_examples_but_not_dropout(form, standard_promotion):
    def check(layer):
        model = nnx.Sequential(nnx.Linear(8, 8, rngs=nnx.Rngs(0)), layer)
        client = jd.privacy.clipped(optax.sgd(0.5), norm=0.5)
        noise = jd.privacy.gaussian_noise(norm=0.5, multiplier=1.0, clients=W, seed=0)
        private = jd.federated(client, optax.chain(noise, optax.sgd(1.0)), local_steps=2)
        trainer = form.execute(private, lambda model, x, key: (model(x).sum(), {}), workers=W)
        trainer.check(trainer.abstract_state(model), X)

    check(nnx.Dropout(0.5, rngs=nnx.Rngs(0)))
    check(nnx.BatchNorm(8, use_running_average=True, rngs=nnx.Rngs(0)))
    with pytest.raises(jd.Refused, match="would reach the readout without clipping or noise"):
        check(nnx.BatchNorm(8, rngs=nnx.Rngs(0)))


@pytest.mark.medium
@pytest.mark.parametrize("options", [{}, {"accumulate": 2, "average_mutable": True}])
@in_every_form_with_workers
def test_constants_of_a_module_keep_their_bits(form, options):
    table = np.float32([np.finfo(np.float32).min, -np.inf, 0.1, 0.7, 1 / 3])

    class Masked(nnx.Module):
        def __init__(self):
            self.w, self.plain = nnx.Param(jnp.ones(())), jnp.asarray(table)
            self.variable, self.sum = nnx.Variable(jnp.asarray(table)), jnp.zeros(())

    def loss(model, x, key):
        model.sum += x.mean()
        return model.w[...], {}

    x = np.float32([[1, 1], [2, 2], [6, 6]])
    trainer = form.execute(SGD, loss, workers=3, **options)
    model = trainer.readout(trainer.step(trainer.init(Masked()), x)[0])
    np.testing.assert_array_equal([model.plain, model.variable[...]], [table, table])
    assert model.sum == 3


@pytest.mark.medium
def test_the_readout_moves_to_an_explicit_mesh_without_the_axis_of_workers():
    kinds, devices = (AxisType.Explicit,) * 2, jax.devices()[:4]
    mesh = jax.make_mesh((W, 2), ("worker", "tp"), devices=devices)
    with jax.set_mesh(jax.make_mesh((2, 2), ("data", "tp"), axis_types=kinds, devices=devices)):
        trainer, start = (
            jd.execute(SGD, explicit_loss, workers=W, mesh=mesh),
            explicit_init(jax.random.key(0)),
        )
        params = trainer.readout(trainer.init(start))
        np.testing.assert_array_equal(explicit_predict(params, X[0]), explicit_predict(start, X[0]))


@pytest.mark.medium
@in_every_form
def test_quantized_weights_go_through_a_checkpoint(form, tmp_path):
    numbers = np.arange(4)
    frozen = {
        name: numbers.astype(getattr(jnp, name)) for name in ("uint2", "uint4", "float8_e4m3")
    }
    trainer = form.execute(SGD, noisy, workers=W, frozen="base")
    jd.checkpoint.save(tmp_path, 0, state := trainer.init({"w": jnp.ones(()), "base": frozen}))
    for name, x in jd.checkpoint.restore(tmp_path, state).state.shared.frozen["base"].items():
        assert (str(x.dtype), np.asarray(x).astype(int).tolist()) == (name, [*numbers])


@pytest.mark.medium
@pytest.mark.parametrize("frozen", [(), ("key", "table")])
@in_every_form_with_workers
def test_keys_and_tables_of_a_module_are_carried_or_frozen_as_they_are(
    form, frozen, standard_promotion
):
    class Features(nnx.Module):
        def __init__(self):
            self.w, self.key = nnx.Param(jnp.ones(())), nnx.Variable(jax.random.key(4))
            self.table = jnp.float32(1 / 3)

    def loss(model, x, key):
        model.key[...], now = jax.random.split(model.key[...])
        return model.w[...], {"drawn": jax.random.uniform(now), "table": model.table}

    options = {"frozen": frozen, "compute_dtype": jnp.bfloat16, "metrics": "workers"}
    trainer = form.execute(SGD, loss, workers=W, **options)
    metrics = trainer.steps(trainer.init(Features()), np.stack([X, X]))[1]["workers"]
    key = jax.random.key(4)
    key = key if frozen else jax.random.split(jax.random.fold_in(key, 1))[0]
    assert metrics["drawn"][1, 1] == jax.random.uniform(jax.random.split(key)[1])
    assert (metrics["table"] == np.float32(1 / 3)).all()


@pytest.mark.medium
def test_an_embedding_of_flax_takes_explicit_axes():
    def loss(embed, tokens, key):
        rows = embed(tokens, out_sharding=P(None, "tp"))
        return jax.sharding.reshard(rows, P("tp")).sum(), {}

    start = nnx.Embed(3, 2, embedding_init=nnx.initializers.zeros, rngs=nnx.Rngs(0))
    trainer = jd.execute(SGD, loss, workers=W, mesh=jax.make_mesh((W, 2), ("worker", "tp")))
    state, _ = trainer.step(trainer.init(start), np.int32([[0, 0], [0, 2]]))
    np.testing.assert_allclose(trainer.readout(state).embedding[...][:, 0], [-0.15, 0, -0.05])
