"""A module of Flax NNX trains as it is: its parameters by the optimizer, all else as state of the model."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in, sample
from flax import nnx
from jax.sharding import AxisType, PartitionSpec
from support.call_forms import SIMULATED, in_every_form, in_every_form_with_workers

import jaxdist as jd
from jaxdist.execution.sharding.state_sharding import default_mesh

pytestmark = pytest.mark.medium

W = 4
SGD = optax.sgd(0.1)
METHODS = {
    "all_reduce": jd.all_reduce(SGD),
    "gossip": jd.gossip(SGD, jd.topology.ring(W)),
    "diloco": jd.diloco(SGD, optax.sgd(0.7), period=2),
}
X = np.random.default_rng(0).normal(size=(5, W, 8, 3)).astype(np.float32)


class Net(nnx.Module):
    def __init__(self, rngs, *, dropout=0.0, shared=False):
        self.encoder = nnx.Linear(3, 3, rngs=rngs)
        self.norm = nnx.BatchNorm(3, momentum=0.9, rngs=rngs)
        self.dropout = nnx.Dropout(dropout, rngs=rngs)
        self.decoder = nnx.Linear(3, 3, rngs=rngs)
        if shared:
            self.decoder.kernel = self.encoder.kernel

    def __call__(self, x):
        return self.decoder(self.dropout(jnp.tanh(self.norm(self.encoder(x)))))


def loss(model, batch, key):
    return jnp.mean((model(batch) - 1) ** 2), {}


def trained(form, model, method="all_reduce", *, devices=1, batches=X, **options):
    mesh = default_mesh(W, jax.devices()[:devices])
    trainer = form.execute(METHODS[method], loss, workers=W, mesh=mesh, **options)
    state = trainer.init(model)
    for batch in batches:
        state, _ = trainer.step(state, batch)
    return trainer, state


def arrays(model):
    """The variables of a module by name, without random keys."""
    flat = jax.tree_util.tree_leaves_with_path(model)
    return {jax.tree_util.keystr(p): x for p, x in flat if x.dtype in (jnp.float32, jnp.uint32)}


@pytest.mark.parametrize("devices", [1, 4])
@in_every_form_with_workers
def test_a_module_trains_as_a_plain_loop(form, devices):
    models = [Net(nnx.Rngs(0)) for _ in range(W)]
    for batch in X:
        grads = [
            nnx.grad(lambda model, x: loss(model, x, None)[0])(model, x)
            for model, x in zip(models, batch, strict=True)
        ]
        mean = jax.tree.map(lambda *each: sum(each) / W, *grads)
        for model in models:
            moved = jax.tree.map(lambda p, g: p - 0.1 * g, nnx.state(model, nnx.Param), mean)
            nnx.update(model, moved)
    trainer, state = trained(form, Net(nnx.Rngs(0)), devices=devices)
    result, expected = arrays(trainer.readout(state)), [*map(arrays, models)]
    assert len(result) == 9  # 6 parameters, 2 statistics, 1 count
    for name, x in result.items():
        mean = np.mean([each[name] for each in expected], 0)  # of the statistics; the rest is equal
        np.testing.assert_allclose(x, mean, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("method", one_in(3, METHODS))
@pytest.mark.parametrize("options", [{}, {"accumulate": 2}, {"average_mutable": True}])
@in_every_form_with_workers
def test_every_method_trains_a_module_on_any_layout(form, method, options):
    runs = [
        trained(form, Net(nnx.Rngs(0), dropout=0.5), method, devices=d, **options) for d in (1, 4)
    ]
    first, second = (arrays(trainer.readout(state)) for trainer, state in runs)
    assert first.keys() == second.keys()
    for name, x in first.items():
        np.testing.assert_allclose(x, second[name], rtol=1e-4, atol=1e-5)
    assert not np.allclose(first[".encoder.kernel.value"], Net(nnx.Rngs(0)).encoder.kernel[...])


@pytest.mark.parametrize("accumulate", [1, 2])
@in_every_form_with_workers
def test_each_worker_step_and_microbatch_draws_its_own_mask(form, accumulate):
    class Mask(nnx.Module):
        def __init__(self):
            self.scale, self.dropout = nnx.Param(jnp.ones(())), nnx.Dropout(0.5, rngs=nnx.Rngs(0))

    def number_of_mask(model, x, key):
        return jnp.sum(
            jnp.sign(model.dropout(jnp.ones(20))) * 2.0 ** np.arange(20)
        ) * model.scale, {}

    trainer = form.execute(
        jd.all_reduce(optax.sgd(0.0)),
        number_of_mask,
        workers=W,
        accumulate=accumulate,
        metrics="workers",
    )
    _, metrics = trainer.steps(trainer.init(Mask()), np.ones((3, W, 2), np.float32))
    losses = np.asarray(metrics["workers"]["loss"])
    assert len({*losses.ravel().tolist()}) == 3 * W
    if accumulate == 2:  # with one mask for both, each mean would be an integer
        assert (losses % 1).any()


@in_every_form
def test_a_shared_variable_stays_one(form):
    trainer, state = trained(form, Net(nnx.Rngs(0), shared=True))
    model = trainer.readout(state)
    assert model.decoder.kernel is model.encoder.kernel


@in_every_form
def test_frozen_parts_have_the_names_of_their_attributes(form):
    start = Net(nnx.Rngs(0))
    trainer, state = trained(form, start, frozen=["encoder", "decoder/bias"])
    model = trainer.readout(state)
    np.testing.assert_array_equal(model.encoder.kernel[...], start.encoder.kernel[...])
    np.testing.assert_array_equal(model.decoder.bias[...], start.decoder.bias[...])
    assert (model.decoder.kernel[...] != start.decoder.kernel[...]).all()
    with pytest.raises(jd.Refused, match=r"no such key; expected one of \['decoder'"):
        trained(form, start, frozen=["encodr"])


@in_every_form
def test_a_metric_sees_a_module_without_dropout_and_with_running_statistics(form):
    trainer, state = trained(form, Net(nnx.Rngs(0), dropout=0.5))
    model = trainer.readout(state)
    assert not model.dropout.deterministic
    result = trainer.evaluate(state, lambda model, x: model(x), X[0, 0])
    model.eval()
    np.testing.assert_allclose(result.readout, model(X[0, 0]), rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.essential
def test_module_state_goes_through_a_checkpoint(tmp_path):
    trainer, state = trained(SIMULATED, Net(nnx.Rngs(0), dropout=0.5), "gossip", batches=X[:3])
    jd.checkpoint.save(tmp_path, 3, state)
    restored = jd.checkpoint.restore(
        tmp_path, trainer.abstract_state(Net(nnx.Rngs(0), dropout=0.5))
    )
    after = [trainer.readout(trainer.steps(s, X[3:])[0]) for s in (state, restored.state)]
    jax.tree.map(np.testing.assert_array_equal, *map(arrays, after))


@pytest.mark.slow
def test_a_run_that_is_stopped_ends_with_the_same_module(tmp_path):
    points = X.reshape(-1, 3)

    class Stopped(Exception):
        pass

    class Until:
        workers = W

        def __init__(self, end):
            self.end = end

        def batch(self, step):
            if step == self.end:
                raise Stopped
            return X[step % len(X)]

    def run(folder, end=99):
        errors = jd.tasks.evaluation.mean(
            lambda model, x: {"error": jnp.mean((model(x) - 1) ** 2, -1)}, points, better="lower"
        )
        task = jd.tasks.Task(
            init=lambda key: Net(nnx.Rngs(key), dropout=0.5),
            loss_fn=loss,
            stream=Until(end),
            evaluations={"test": errors},
        )
        experiment = jd.Experiment(
            algorithm=METHODS["gossip"],
            task=task,
            steps=8,
            workers=W,
            save_every=4,
            steps_per_call=1,
        )
        return jd.train(experiment, folder, log=lambda line: None)

    whole = run(tmp_path / "whole")
    with pytest.raises(Stopped):
        run(tmp_path / "stopped", end=6)
    resumed = run(tmp_path / "stopped")
    assert resumed.last["test/error"] == whole.last["test/error"]
    assert isinstance(resumed.params, Net)
    jax.tree.map(np.testing.assert_array_equal, arrays(resumed.params), arrays(whole.params))


@pytest.mark.parametrize("how", ["where the mesh is set", "by the trainer"])
@in_every_form
def test_annotations_shard_a_module(form, how):
    class Split(nnx.Module):
        def __init__(self):
            ones = nnx.with_partitioning(nnx.initializers.ones, (None, "fsdp"))
            self.layer = nnx.Linear(3, 8, kernel_init=ones, rngs=nnx.Rngs(0))
            self.norm = nnx.BatchNorm(8, rngs=nnx.Rngs(0))

        def __call__(self, x):
            return self.norm(self.layer(x))

    mesh = jax.make_mesh((W, 2), ("worker", "fsdp"), axis_types=(AxisType.Auto,) * 2)
    trainer = form.execute(METHODS["all_reduce"], loss, workers=W, mesh=mesh)
    if how == "by the trainer":
        state = trainer.init(Split)
    else:
        with jax.set_mesh(mesh):
            state = trainer.init(Split())
    state, _ = trainer.step(state, X[0])
    kernel = state.shared.algorithm.params["params"]["layer"]["kernel"]
    assert jax.tree.leaves(kernel)[0].sharding.spec == PartitionSpec(None, "fsdp")


@in_every_form
def test_a_loss_that_draws_without_its_key_is_rejected(form):
    """As the usual cure for a module that was split by hand: one mask for ever."""
    net = Net(nnx.Rngs(0), dropout=0.5)
    net.norm.use_running_average = True
    graph, params, others = nnx.split(net, nnx.Param, ...)

    def by_hand(params, x, key):
        return loss(nnx.merge(graph, params, others, copy=True), x, key)

    trainer = form.execute(METHODS["all_reduce"], by_hand, workers=W)
    with pytest.raises(
        jd.Refused, match=re.escape("by_hand draws random numbers for its examples")
    ):
        trainer.step(trainer.init(params), X[0])


@pytest.mark.medium
@pytest.mark.parametrize("with_function", sample([False, True]))
def test_a_sweep_over_a_setting_of_the_module_trains_each_with_its_own(with_function, tmp_path):
    class Scaled(nnx.Module):
        def __init__(self, scale):
            self.w, self.scale, self.rngs = nnx.Param(jnp.ones(())), scale, nnx.Rngs(0)
            self.activation = (lambda x: x) if with_function else jnp.abs

    def experiment(*, scale: float = 1.0):
        task = jd.tasks.Task(
            lambda key: Scaled(scale),
            lambda model, x, key: (model.scale * model.activation(model.w[...]), {}),
            jd.data.Stream(X[0, 0], [np.arange(8)], batch_size=1, seed=0),
        )
        return jd.Experiment(
            algorithm=METHODS["all_reduce"], task=task, steps=2, workers=1, writers=()
        )

    jd.sweep(experiment, tmp_path, values={"scale": [1.5, 2.5]}, log=str)
    for scale in (1.5, 2.5):
        trained = jd.load_model(tmp_path / f"scale={scale}", like=Scaled(scale)).params
        np.testing.assert_allclose(trained.w[...], 1 - 0.2 * scale, rtol=1e-6)
