"""Algorithms that cut or rank arrays have the same state whether a worker has one device or several."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jaxdist as jd
from jaxdist.algorithms.optax_tools import pruning_masks
from jaxdist.execution.sharding import resize_in_place

WORKERS = 4
SGD = optax.sgd(0.1, momentum=0.9)
CLOCK = jd.clock.speeds([1.0, 0.9, 0.8, 0.5])
FACTORED = optax.chain(
    optax.clip_by_global_norm(1.0), optax.adafactor(0.1, min_dim_size_to_factor=8)
)
# The workers divide no axis of the first array, and only the one that the devices split of the second.
UNEVEN = (67, 69), (3, 44, 53), (), (0, 3)
EVEN = (64, 256), (8192,)
CASES = {
    "zero": (jd.sharded_all_reduce(SGD), UNEVEN),
    "zero-even": (jd.sharded_all_reduce(SGD), EVEN),
    "matrices": (jd.sharded_all_reduce(FACTORED), [(64, 72)] * 3 + [(33, 40)] * 2),
    "few-matrices": (jd.sharded_all_reduce(FACTORED), [(64, 72), (9, 11)]),
    "clipping": (jd.all_reduce(SGD, reducer=jd.robust.centered_clipping(1.0)), UNEVEN),
    "krum": (jd.all_reduce(SGD, reducer=jd.robust.krum(0)), EVEN),
    "server": (jd.downpour(SGD, clock=CLOCK, server="sharded"), UNEVEN),
    "lbfgs": (jd.lbfgs(memory=2), EVEN),
    "pruning": (jd.local_sgd(jd.pruning.magnitude(SGD, 0.5, every=1), period=3), UNEVEN),
}


def loss(params, batch, key):
    return sum(jnp.sum((x - jnp.sin(x * batch.mean())) ** 2) for x in params) / 10, {}


def trained(algorithm, shapes, devices, reproducible=False):
    mesh = jd.make_mesh(devices, ("worker", "fsdp"), devices=jax.devices()[: np.prod(devices)])
    trainer, random = (
        jd.execute(algorithm, loss, workers=WORKERS, mesh=mesh, reproducible=reproducible),
        np.random.default_rng(0),
    )
    state = trainer.init([np.asarray(random.normal(size=x), np.float32) for x in shapes])
    batch = random.normal(size=(WORKERS, 4)).astype(np.float32)
    for _ in range(2):
        state, _ = trainer.step(state, batch)
    return jax.tree.leaves((state, trainer.readout(state)))


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize(
    ("devices", "reproducible"), [((4, 2), False), ((2, 4), False), ((2, 3), True)], ids=str
)
@pytest.mark.parametrize("name", CASES)
def test_the_state_does_not_depend_on_the_devices_of_a_worker(name, devices, reproducible):
    for x, wanted in zip(
        trained(*CASES[name], devices, reproducible), trained(*CASES[name], (1, 1)), strict=True
    ):
        np.testing.assert_allclose(x, wanted, atol=1e-5 * np.abs(wanted).max(initial=0))


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize("devices", [(4, 2), (3, 2)], ids=str)
def test_matrices_are_assigned_again_on_the_devices_as_on_the_host(devices, monkeypatch):
    def trainer(shape):
        mesh = jd.make_mesh(shape, ("worker", "fsdp"), devices=jax.devices()[: np.prod(shape)])
        return jd.execute(
            jd.sharded_all_reduce(SGD, unit="leaf"), loss, workers=shape[0], mesh=mesh
        )

    before, after, random = trainer((2, 4)), trainer(devices), np.random.default_rng(0)
    params = [random.normal(size=x).astype(np.float32) for x in [(5, 64, 72), (64, 256)]]
    state, _ = before.step(before.init(params), random.normal(size=(2, 4)).astype(np.float32))
    wanted = jd.resize(state, before, after)
    monkeypatch.setattr(resize_in_place, "HOST_BYTES", 1024)
    jax.tree.map(np.testing.assert_array_equal, jd.resize(state, before, after), wanted)


@pytest.mark.medium
def test_a_worker_of_several_devices_sends_each_layer_inside_the_backward_scan():
    def deep(layers, batch, key):
        return jax.lax.scan(lambda h, w: (jnp.tanh(h @ w), None), batch, layers)[0].sum(), {}

    random, mesh = np.random.default_rng(0), jd.make_mesh((2, 4), ("worker", "fsdp"))
    layers, batch = (random.normal(0, 0.1, x).astype(np.float32) for x in [(3, 64, 64), (2, 8, 64)])
    trainer = jd.execute(jd.sharded_all_reduce(optax.sgd(1.0)), deep, workers=2, mesh=mesh)
    lines = trainer.lower(layers, batch).compile().as_text().splitlines()
    assert ["while/body" in x for x in lines if " reduce-scatter(" in x] == [True]
    state, _ = trainer.step(trainer.init(layers), batch)
    gradient, _ = jax.grad(deep, has_aux=True)(layers, batch, None)
    np.testing.assert_allclose(trainer.readout(state), layers - gradient / 2, atol=1e-6)


def test_pruning_keeps_the_first_of_equal_weights_and_drops_nan():
    kept = pruning_masks.mask_largest(jnp.array([[jnp.nan, 1.0], [1.0, 2.0]]), jnp.int32(2))
    assert kept.tolist() == [[False, True], [False, True]]


def test_pruning_rejects_an_array_whose_entries_it_cannot_count():
    optimizer, x = jd.pruning.magnitude(SGD, 0.5), jax.ShapeDtypeStruct((2**16, 2**15), jnp.float32)
    with pytest.raises(jd.Refused, match="stack fewer layers"):
        jax.eval_shape(lambda x: optimizer.update(x, optimizer.init(x), x), x)


@pytest.mark.slow
def test_structured_pruning_gathers_nothing_if_its_groups_cross_shards():
    algorithm, shape = jd.local_sgd(jd.pruning.structured(SGD), period=3), (500, 64)
    trainer = jd.execute(algorithm, loss, workers=1, mesh=jd.make_mesh((1, 4), ("worker", "fsdp")))
    params, batch = [np.random.default_rng(0).normal(size=shape).astype("f")], np.ones((1, 4), "f")
    assert "all-gather" not in trainer.lower(params, batch).compile().as_text()
    whole = jd.execute(algorithm, loss, workers=1)
    got, wanted = (x.readout(x.step(x.init(params), batch)[0])[0] for x in (trainer, whole))
    assert (np.asarray(got) == 0).mean() == 0.5
    np.testing.assert_allclose(got, wanted, atol=1e-6)
