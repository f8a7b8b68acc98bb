"""A trajectory does not depend on how workers, keys and parameters are laid on devices."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from jax.sharding import PartitionSpec as P
from support.compilations import compilations

import jaxdist as jd

W = 4


def mesh_of(devices):
    return jax.make_mesh((devices,), ("worker",), devices=jax.devices()[:devices])


def split_mesh():
    return jax.make_mesh((2, 2), ("worker", "fsdp"), devices=jax.devices()[:4])


def dropout(params, batch, key):
    kept = jax.random.bernoulli(key, 0.5, batch.shape)
    return jnp.mean(jnp.square(jnp.where(kept, batch - params[None], 0.0))), {}


@pytest.fixture(params=["rbg", pytest.param("unsafe_rbg", marks=pytest.mark.slow)])
def generator(request):
    with jax.default_prng_impl(request.param):
        yield request.param


def trajectory(algorithm, devices):
    trainer = jd.execute(algorithm, dropout, workers=W, mesh=mesh_of(devices))
    state = trainer.init(jnp.zeros(3))
    for _ in range(4):
        state, _ = trainer.step(state, np.arange(W * 6.0, dtype=np.float32).reshape(W, 2, 3))
    return np.asarray(trainer.readout(state))


METHODS = {
    "gossip": lambda: jd.gossip(optax.sgd(0.1), jd.topology.ring(W)),
    "rounding": lambda: jd.all_reduce(optax.sgd(0.1), compressor=jd.compress.int8()),
    "faults": lambda: jd.faulty(METHODS["gossip"](), jd.faults.link_loss(0.5, seed=0)),
    "clock": lambda: jd.downpour(optax.sgd(0.1), clock=jd.clock.lognormal(W, sigma=0.5, seed=0)),
    "low rank": lambda: jd.all_reduce(optax.sgd(0.1), reducer=jd.compress.power_sgd(1)),
    "shared noise": lambda: jd.all_reduce(
        optax.chain(optax.sgd(0.1), optax.add_noise(0.1, 0.5, jax.random.key(1)))
    ),
}  # fmt: skip


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(METHODS, ["gossip"]))
def test_any_default_generator_gives_one_trajectory_on_any_layout(
    standard_promotion, generator, name
):
    first, *others = (trajectory(METHODS[name](), devices) for devices in (1, 2, 4))
    for other in others:
        np.testing.assert_allclose(other, first, rtol=1e-5)


@pytest.mark.medium
def test_a_default_generator_changes_no_trajectory():
    expected = trajectory(METHODS["gossip"](), 2)
    with jax.default_prng_impl("rbg"):
        np.testing.assert_array_equal(trajectory(METHODS["gossip"](), 2), expected)


def test_keys_of_an_inner_optimizer_that_follow_the_layout_are_rejected(generator):
    noisy = optax.add_noise(0.1, 0.5, jax.random.key(0))
    trainer = jd.execute(
        jd.gossip(optax.chain(noisy, optax.sgd(0.1)), jd.topology.ring(W)), dropout, workers=W
    )
    with pytest.raises(jd.Refused, match=r"key of '?(unsafe_)?rbg.*impl='threefry2x32'"):
        trainer.init(jnp.zeros(3))


def pull(params, batch, key):
    return sum(jnp.sum(jnp.square(x)) for x in jax.tree.leaves(params)) * batch.mean(), {}


def specs(tree):
    """Where the parameters of each leaf lie, without the axis of workers."""
    leaves = jax.tree_util.tree_flatten_with_path(tree)[0]
    return {
        jax.tree_util.keystr(path): [part for part in x.sharding.spec if part != "worker"]
        for path, x in leaves
        if x.ndim > 1
    }


@pytest.mark.slow
@pytest.mark.parametrize("model", sample(["mlp", "resnet", "vit"], ["mlp"]))
@pytest.mark.optimized
def test_reproducible_losses_have_the_same_bits_on_any_number_of_devices(standard_promotion, model):
    """Also with matrix products and norms, which XLA rounds by what it computes together."""
    task = jd.tasks.digits(8, model=model, batch_size=8)
    optimizer = optax.chain(optax.clip_by_global_norm(0.5), optax.adam(1e-2))
    losses = []
    for devices in (2, 8):
        method = jd.diloco(optimizer, optax.sgd(0.7, momentum=0.9), period=5)
        trainer = jd.execute(
            method, task.loss_fn, workers=8, mesh=mesh_of(devices), reproducible=True
        )
        state, trace = trainer.init(task.init(jax.random.key(0))), []
        for step in range(12):  # two outer steps
            state, metrics = trainer.step(state, task.stream.batch(step))
            trace.append(float(metrics["loss"]))
        losses.append(trace)
    assert losses[0] == losses[1]


PARAMS = {"w": jnp.ones((8, 4)), "a": {"w": jnp.ones((8, 4))}}
GIVEN = {
    "one": ({"w": P("fsdp"), "a": {"w": P(None, "fsdp")}}, [[None, "fsdp"], ["fsdp"]]),
    "other": ({"w": P(None, "fsdp"), "a": {"w": P("fsdp")}}, [["fsdp"], [None, "fsdp"]]),
}


def momentum():
    return jd.gossip(optax.sgd(0.1, momentum=0.9), jd.topology.ring(W))


@pytest.mark.medium
@pytest.mark.parametrize("name", sample(GIVEN, ["other"]))
def test_parameters_whose_paths_end_alike_get_their_declared_shardings(name):
    sharding, expected = GIVEN[name]
    trainer = jd.execute(momentum(), pull, workers=W, mesh=split_mesh(), sharding=sharding)
    state = trainer.init(PARAMS)
    state, _ = trainer.step(state, np.ones((W, 2), np.float32))
    by_path = specs(state.local)
    assert len(by_path) == 4  # parameters and momentum
    for path, spec in by_path.items():
        while spec and spec[-1] is None:
            spec.pop()
        assert spec == expected["['a']" not in path], path


def boxed():
    def box(x, names):
        return nn.Partitioned(x, names=names)

    return {"w": box(jnp.ones((8, 4)), ("fsdp", None)), "b": box(jnp.ones((8, 4)), (None, "fsdp"))}


@pytest.mark.medium
@pytest.mark.parametrize("said_by", sample(["user", "model"], ["model"]))
def test_lowering_before_init_puts_parameters_where_init_puts_them(said_by):
    def made():
        if said_by == "model":
            return jd.execute(momentum(), pull, workers=W, mesh=split_mesh()), boxed()
        sharding = GIVEN["other"][0]
        trainer = jd.execute(momentum(), pull, workers=W, mesh=split_mesh(), sharding=sharding)
        return trainer, PARAMS

    batch = np.ones((W, 2), np.float32)
    trainer, params = made()
    before = trainer.lower(params, batch).as_text()
    state = trainer.init(params)
    assert before == trainer.compiled.lower(state, trainer.put_batch(batch)).as_text()
    where_it_was = jax.tree.map(lambda x: x.sharding, state)
    for known in (False, True, True):
        with compilations() as compiled:
            state, _ = trainer.step(state, batch)
        assert (not compiled) == known
        same = jax.tree.map(
            lambda x, s: x.sharding.is_equivalent_to(s, x.ndim), state, where_it_was
        )
        assert all(jax.tree.leaves(same))


@pytest.mark.slow
@pytest.mark.essential
def test_a_second_init_has_a_layout_of_its_own():
    trainer = jd.execute(momentum(), pull, workers=W, mesh=split_mesh())
    batch = np.ones((W, 2), np.float32)

    def box(spec):
        return {"w": nn.Partitioned(jnp.ones((8, 4)), names=spec)}

    for spec, known in ((("fsdp", None), False), ((None, "fsdp"), False), (("fsdp", None), True)):
        with compilations() as compiled:
            state, _ = trainer.step(trainer.init(box(spec)), batch)
        assert (not compiled) == known
        sharding = state.local.params["w"].value.sharding
        expected = jax.sharding.NamedSharding(trainer.mesh, P("worker", *spec))
        assert sharding.is_equivalent_to(expected, 3)
