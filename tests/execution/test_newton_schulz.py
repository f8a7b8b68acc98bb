"""A user's Muon gives the same results on a worker with several devices, and sends little between them."""

import itertools
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from optax.contrib import MuonDimensionNumbers, _muon

import jaxdist as jd
from jaxdist.utils import compat

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("standard_promotion")]

FSDP, BOTH = {"fsdp": 4}, {"fsdp": 2, "model": 2}
# The number of arrays, their shape and layout, and the mesh axes of a worker.
MODELS = {
    "stacked": (1, (8, 64, 96), P(None, "fsdp"), FSDP),
    "uneven": (1, (7, 96, 64), P(None, None, "fsdp"), FSDP),
    "short stacks": (2, (2, 64, 96), P(None, "fsdp"), FSDP),
    "unstacked": (7, (64, 96), P("fsdp"), FSDP),
    "heads": (1, (4, 64, 3, 4, 8), P(None, "fsdp", None, "model"), BOTH),
    "two axes on one dimension": (4, (64, 96), P(("model", "fsdp")), BOTH),
    "experts": (1, (4, 64, 96), P("model", "fsdp"), BOTH),
    "embedding": (1, (2048, 16), P(None, "fsdp"), FSDP),
    "alone": (1, (64, 96), P("fsdp"), FSDP),
}


def numbers(params):
    def of(x):
        first = int(x.ndim > 2)
        return MuonDimensionNumbers(first, tuple(range(first + 1, x.ndim)))

    return jax.tree.map(of, params)


def muon(learning_rate=0.1, **options):
    return optax.contrib.muon(learning_rate, muon_weight_dimension_numbers=numbers, **options)


def local(inner):
    return jd.local_sgd(inner, period=2)


def loss_fn(params, batch, key):
    """Needs no message but its own sum, so the rest is the optimizer's."""
    return sum(jnp.sum(jnp.sin(x + batch[0])) for x in params), {}


def setup(algorithm, model, *, rows=2, workers=2, **options):
    count, shape, spec, axes = model
    mesh = jd.make_mesh((rows, *axes.values()), ("worker", *axes))
    options |= {"sharding": [spec] * count} if axes else {}
    trainer = jd.execute(algorithm, loss_fn, workers=workers, mesh=mesh, **options)
    params = [*np.random.default_rng(0).normal(size=(count, *shape)).astype(np.float32) * 3]
    return trainer, params, np.arange(workers, dtype=np.float32)[:, None]


def trained(*arguments, **options):
    trainer, params, batch = setup(*arguments, **options)
    state = trainer.init(params)
    for _ in range(2):
        state, _ = trainer.step(state, batch)
    return np.stack(trainer.readout(state)) - np.stack(params)


def inspected(*arguments, **options):
    trainer, params, batch = setup(*arguments, **options)
    return jd.audit.inspect(trainer.lower(params, batch))


def assert_as_unsharded(algorithm, model, **options):
    expected = trained(algorithm, (*model[:3], {}), **options)
    assert np.abs(expected).mean() > 1e-3
    np.testing.assert_allclose(trained(algorithm, model, **options), expected, atol=1e-5)


@pytest.mark.parametrize(
    ("name", "workers"),
    [
        pytest.param("stacked", 2, marks=pytest.mark.essential),
        *[*itertools.product(MODELS, [2, 4])][1:],
    ],
)
def test_any_layout_has_the_unsharded_results_and_sends_a_matrix_at_most_once(name, workers):
    count, shape, *_ = model = MODELS[name]
    assert_as_unsharded(local(muon()), model, workers=workers)
    seen = inspected(local(muon()), model, workers=workers)
    share = 0.8 if name == "alone" else 0.55
    assert seen.sent() < share * workers / 2 * count * 4 * np.prod(shape)


def jitted(inner):
    return optax.GradientTransformation(inner.init, jax.jit(inner.update))


ALGORITHMS = {
    "all_reduce": lambda: jd.all_reduce(muon()),
    "gossip": lambda: jd.gossip(muon(), jd.topology.ring(4)),
    "outer": lambda: jd.diloco(optax.sgd(1.0), muon(), period=2),
    "in a branch": lambda: local(optax.apply_if_finite(muon(), 1)),
    "jitted": lambda: local(jitted(muon())),
    "injected": lambda: local(optax.inject_hyperparams(lambda eps: muon(eps=eps))(eps=1.0)),
    "two settings": lambda: local(optax.chain(muon(ns_steps=2), muon(preconditioning="aol"))),
}


@pytest.mark.parametrize(
    "name", [pytest.param("all_reduce", marks=pytest.mark.essential), *[*ALGORITHMS][1:]]
)
def test_the_iterations_are_divided_wherever_muon_stands(name, monkeypatch):
    algorithm, model = ALGORITHMS[name](), MODELS["short stacks"]
    assert_as_unsharded(algorithm, model, workers=4)
    assert not isinstance(_muon.orthogonalize_via_newton_schulz, partial)
    ours = inspected(algorithm, model, workers=4)
    monkeypatch.setattr(compat, "muon", lambda: None)
    plain = inspected(ALGORITHMS[name](), model, workers=4)
    sent = [sum(x.sent * x.times for x in seen.transfers) for seen in (ours, plain)]
    assert sent[0] < sent[1] / 2


@pytest.mark.parametrize(
    "first", [optax.identity(), optax.clip_by_global_norm(1.0)], ids=["plain", "clipped"]
)
def test_zero_divides_the_layers_of_a_worker_among_its_devices(first):
    model = MODELS["stacked"]
    ours, adam = (
        jd.sharded_all_reduce(optax.chain(first, x), unit="leaf") for x in (muon(), optax.adam(0.1))
    )
    assert_as_unsharded(ours, model)
    assert inspected(ours, model).sent() <= 2 * inspected(adam, model).sent()
    assert inspected(ours, model).flops <= inspected(ours, (*model[:3], {})).flops / 4


@pytest.mark.parametrize(
    ("count", "shape"), [pytest.param(1, (30, 64, 96), marks=pytest.mark.essential), (30, (64, 96))]
)
def test_four_times_the_devices_need_a_third_of_the_memory_and_of_the_work(count, shape):
    few, many = (
        inspected(local(muon()), (count, shape, P(None, "fsdp"), {"fsdp": n}), rows=1, workers=1)
        for n in (2, 8)
    )
    assert many.peak_bytes <= few.peak_bytes / 3
    assert many.flops <= few.flops / 3


@pytest.mark.essential
def test_a_matrix_that_is_larger_than_a_share_of_the_model_gets_a_warning():
    trainer, _, batch = setup(local(muon()), MODELS["alone"])
    with pytest.warns(UserWarning, match=r"Muon, for a matrix of shape \[8192, 8192\].* 0.81 GB"):
        trainer.lower([jax.ShapeDtypeStruct((8192, 8192), jnp.float32)], batch)
