"""Whoever has called `jax.set_mesh`, with any mesh, gets the same bits."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from flax import nnx
from jax.sharding import AxisType, NamedSharding, PartitionSpec

import jaxdist as jd
from jaxdist.execution.rewrites import spread_constraints

pytestmark = pytest.mark.medium

W = 4
AXES = {"the mesh of the workers": ("worker",), "another mesh": ("data", "model")}
TYPES = {"automatic": AxisType.Auto, "explicit": AxisType.Explicit}


def mesh_with(axes, kind, devices=8):
    shape = (devices,) if len(axes) == 1 else (devices // 2, 2)
    types = (TYPES[kind],) * len(axes)
    return jax.make_mesh(shape, axes, axis_types=types, devices=jax.devices()[:devices])


def loss(params, batch, key):
    return jnp.mean((batch @ params["w"] - 1) ** 2), {"mean": batch.mean()}


def everything(mesh=None):
    """What the calls of a trainer return, after some arithmetic of the user."""
    method = jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(W))
    trainer = jd.execute(method, loss, workers=W, mesh=mesh)
    draw = np.random.default_rng(0).normal
    batches = draw(size=(3, W, 5, 3)).astype(np.float32)
    state = trainer.init({"w": jnp.ones(3)})
    state, first = trainer.step(state, jnp.asarray(batches[0]))
    state, others = trainer.steps(state, batches)
    of_all = trainer.evaluate(state, lambda params, x: loss(params, x, None)[0], batches[0, 0])
    results = first, others, trainer.readout(state), of_all.readout
    return jax.tree.map(lambda x: np.asarray(2 * x + jnp.ones(())), results)


@pytest.mark.medium
@pytest.mark.parametrize("kind", sample(TYPES))
@pytest.mark.parametrize("axes", sample([(x,) for x in AXES.values()]), ids=AXES)
def test_every_call_of_a_trainer_gives_the_same_bits(axes, kind):
    expected = everything()
    with jax.set_mesh(mesh_with(axes, kind)):
        jax.tree.map(np.testing.assert_array_equal, everything(), expected)


@pytest.mark.medium
@pytest.mark.parametrize("kind", sample(TYPES))
def test_the_mesh_that_is_set_may_be_that_of_the_trainer(kind):
    mesh = mesh_with(("worker",), kind, devices=W)
    expected = everything()
    with jax.set_mesh(mesh):
        jax.tree.map(np.testing.assert_array_equal, everything(mesh), expected)


@pytest.mark.medium
@pytest.mark.parametrize("kind", sample(TYPES))
def test_a_run_is_the_same_under_any_mesh(kind, tmp_path):
    def params(folder):
        experiment = jd.Experiment(
            algorithm=jd.all_reduce(optax.sgd(0.1)), task=jd.tasks.digits(W), workers=W, steps=4
        )
        return jd.train(experiment, folder, log=lambda line: None).params

    expected = params(tmp_path / "without")
    with jax.set_mesh(mesh_with(("data", "model"), kind)):
        jax.tree.map(np.testing.assert_array_equal, params(tmp_path / "inside"), expected)


def boxed():
    split = nn.with_partitioning(nn.initializers.ones, (None, "fsdp"))
    return nn.Dense(8, kernel_init=split, use_bias=False).init(jax.random.key(0), jnp.ones((1, 4)))


def placed(mesh):
    where = NamedSharding(mesh, PartitionSpec(None, "fsdp"))
    return {"params": {"kernel": jax.device_put(jnp.ones((4, 8)), where)}}


# Flax itself refuses its boxes where a mesh with explicit axes is set.
@pytest.mark.parametrize(
    ("how", "kind"),
    [("in boxes", "automatic"), ("compiled", "automatic")]
    + [(how, kind) for how in ("on the mesh", "by the trainer") for kind in TYPES],
)
def test_a_model_keeps_its_annotations_whichever_way_it_was_made(how, kind):
    mesh = mesh_with(("worker", "fsdp"), kind)

    def loss(variables, batch, key):
        return jnp.mean((batch @ nn.unbox(variables)["params"]["kernel"]) ** 2), {}

    with jax.set_mesh(mesh):
        made = {"in boxes": boxed, "compiled": jax.jit(boxed), "on the mesh": lambda: placed(mesh)}
        params = boxed if how == "by the trainer" else made[how]()
        trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), loss, workers=W, mesh=mesh)
        state = trainer.init(params)
        state, metrics = trainer.step(state, np.ones((W, 2, 4), np.float32))
    (kernel,) = jax.tree.leaves(state.shared.params)
    assert kernel.sharding.spec == PartitionSpec(None, "fsdp")
    assert metrics["loss"] == 16


@pytest.mark.parametrize("kind", TYPES)
@pytest.mark.parametrize("axis", ["examples", "fsdp"])
def test_the_first_spread_trainer_of_a_process_may_be_made_under_a_mesh(axis, kind):
    spread_constraints.find_primitive.cache_clear()
    x = np.random.default_rng(0).normal(size=(1, 8, 3)).astype(np.float32)
    with jax.set_mesh(mesh_with(("data",), kind)):
        mesh = jd.make_mesh((1, 4), ("worker", axis))
        trainer = jd.execute(jd.all_reduce(optax.sgd(0.5)), loss, workers=1, mesh=mesh)
        state, _ = trainer.step(trainer.init({"w": np.zeros(3, np.float32)}), x)
        np.testing.assert_allclose(trainer.readout(state)["w"], x[0].mean(0), atol=1e-6)


@pytest.mark.parametrize("frozen", [(), "bias"], ids=["trained", "frozen"])
@pytest.mark.parametrize("options", [{"workers": 8}, {"workers": 1, "spread_examples": True}])
def test_a_layer_from_an_explicit_mesh_is_replicated_on_a_mesh_without_its_axes(options, frozen):
    with jax.set_mesh(mesh_with(("batch", "model"), "explicit")):
        metadata = {"out_sharding": (None, "model")}
        layer = nnx.Linear(4, 8, rngs=nnx.Rngs(0), kernel_metadata=metadata)
    x = np.ones((16, 4), np.float32)
    expected = np.mean((x @ np.asarray(layer.kernel[...])) ** 2)

    algorithm = jd.all_reduce(optax.sgd(0.1))
    trainer = jd.execute(algorithm, lambda f, x: jnp.mean(f(x) ** 2), frozen=frozen, **options)
    with pytest.warns(UserWarning, match="replicated along them"):
        state = trainer.init(layer, share_frozen=True)
    _, metrics = trainer.step(state, jd.data.shard_batch(x, options["workers"]))
    np.testing.assert_allclose(metrics["loss"], expected, rtol=1e-5)


@pytest.mark.parametrize("kind", TYPES)
def test_the_weights_of_a_model_stay_tied_within_and_between_modules(kind):
    model = {name: nnx.Linear(2, 2, use_bias=False, rngs=nnx.Rngs(0)) for name in "abc"}
    model["b"] = nnx.Sequential(model["b"], model.pop("c"))
    model["b"].layers[0].kernel = model["b"].layers[1].kernel = model["a"].kernel
    with jax.set_mesh(mesh_with(("data",), kind)):
        trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), lambda m, x: m["b"](m["a"](x)).mean())
        state = trainer.init(model)
        for result in trainer.readout(state), trainer.unpack(state).params:
            first, second = result["b"].layers
            assert first.kernel is second.kernel is result["a"].kernel
