"""`sharded_all_reduce(unit="leaf")` equals its optimizer on the mean gradient, and shares out the work."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import references
from cases import flat, loss, sample
from optax.contrib import MuonDimensionNumbers
from references import matrices
from trajectories import batch, mesh_of, problem

import jaxdist as jd
from jaxdist.algorithms.synchronous.matrix_plan import make_plan
from jaxdist.testing import laws

pytestmark = pytest.mark.usefixtures("standard_promotion")
SHAPES = {"a": (3, 2), "b": (5, 2, 3), "c": (6, 3, 2), "d": (3, 2), "e": (4,), "f": (), "g": (2, 4)}


def muon(rate=0.05):
    def numbers(tree):
        return jax.tree.map(lambda x: MuonDimensionNumbers(-2, -1) if x.ndim > 1 else None, tree)

    return optax.contrib.muon(rate, weight_decay=0.1, muon_weight_dimension_numbers=numbers)


def flat_loss(x, batch, key):
    return loss(jax.tree.map(jnp.ravel, x), batch, key)


def start(shapes=SHAPES, dtype=None):
    return {name: jnp.ones(shape, dtype) for name, shape in shapes.items()}


def trainer_of(algorithm, workers, devices, **options):
    return jd.execute(algorithm, flat_loss, workers=workers, mesh=mesh_of(devices), **options)


def trained(trainer, state, steps, dtype=np.float64):
    size = sum(x.size for x in jax.tree.leaves(state.shared.params))
    for t in steps:
        state, _ = trainer.step(state, batch(problem(trainer.workers, size), t, dtype))
    return state


def vector(state):
    return flat(jax.tree.map(np.ravel, state.shared.params))


def sharded(optimizer, **options):
    return jd.sharded_all_reduce(optimizer, unit="leaf", **options)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("workers", "devices"), sample([(3, 3), (6, 2), (8, 8), (1, 1), (48, 4)], [(3, 3)])
)
def test_muon_equals_its_recursion_matrix_by_matrix(x64, workers, devices):
    shapes = {name: shape for name, shape in SHAPES.items() if len(shape) > 1}
    optimizer = matrices.muon(0.05, weight_decay=0.1)
    blocks = [
        (x[-2:], optimizer) for x in shapes.values() for _ in range(x[0] if len(x) == 3 else 1)
    ]
    size = sum(np.prod(shape) for shape in shapes.values())
    reference = references.REFERENCES["all_reduce"](
        problem(workers, size), 5, np.ones(size), inner=matrices.by_blocks(blocks)
    )
    trainer = trainer_of(sharded(muon()), workers, devices)
    state = trained(trainer, trainer.init(start(shapes)), range(5))
    np.testing.assert_allclose(vector(state), reference.readout[-1], rtol=0, atol=1e-10)


def by_position(function):
    return optax.chain(optax.stateless(lambda g, _: jax.tree.map(function, g)), optax.sgd(0.1))


def layer_numbers(x):
    return jnp.arange(len(x), dtype=x.dtype).reshape(-1, *[1] * (x.ndim - 1))


OPTIMIZERS = {
    "lamb": optax.lamb(0.05),
    "muon and adam": muon(),
    "muon by default": optax.contrib.muon(0.05),
    "schedule": optax.inject_hyperparams(optax.adamw)(optax.cosine_decay_schedule(0.1, 9)),
    "adafactor": optax.adafactor(0.05, min_dim_size_to_factor=2),
    "noise": optax.chain(optax.add_noise(0.1, 0.0, key=0), optax.sgd(0.1)),
    "plateau": optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau(0.5, 1)),
    "several steps": optax.MultiSteps(optax.adam(0.1), 2),
    "labels": optax.partition(
        {0: optax.sgd(0.1), 1: optax.lars(9.0)}, {x: x in "ab" for x in SHAPES}
    ),
    "by the number of layers": by_position(lambda g: g / len(g) if g.ndim else g),
    "by the layer": by_position(lambda g: g * layer_numbers(g) / 6 if g.ndim else g),
    "across layers": by_position(lambda g: jnp.cumsum(g, 0) / 6 if g.ndim else g),
    "halves of layers": by_position(
        lambda g: (
            jnp.concatenate(jnp.split(g.ravel(), 2)[::-1]).reshape(g.shape) if g.ndim > 1 else g
        )
    ),
    "reversed": by_position(lambda g: g[::-1] if g.ndim else g),
    "scrambled": by_position(lambda g: g.reshape(g.shape[::-1]).T),
}


@pytest.mark.parametrize("optimizer", sample([*OPTIMIZERS], ["lamb"]))
def test_any_optimizer_of_single_leaves_takes_the_steps_of_all_reduce(x64, optimizer):
    trainers = [trainer_of(make(OPTIMIZERS[optimizer]), 4, 2) for make in (sharded, jd.all_reduce)]
    left, right = (vector(trained(x, x.init(start()), range(4))) for x in trainers)
    np.testing.assert_allclose(left, right, rtol=0, atol=1e-10)


def test_scanned_layers_are_assigned_individually_by_their_cost():
    shapes = {
        "embedding": (1001, 64),
        "up": (6, 64, 256),
        "attention": (6, 64, 2, 32),
        "norm": (6, 64),
    }
    numbers = {
        name: MuonDimensionNumbers(1, -1) if len(x) > 2 else None for name, x in shapes.items()
    }
    optimizer = optax.contrib.muon(0.1, muon_weight_dimension_numbers=numbers)
    plan = make_plan(optimizer, jax.eval_shape(lambda: start(shapes)), 4)
    assert plan.rows == [1, 251, 2, 1]
    # One of `up` costs as much as three of `attention`.
    assert plan.params.assignments.tolist() == [[0, 2], [0, 2], [3, 1], [3, 1]]


@pytest.mark.medium
@pytest.mark.parametrize("names", ["abcdefg", pytest.param("ag", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "compressor",
    [None, pytest.param(jd.compress.cast(jnp.bfloat16, summed=True), marks=pytest.mark.slow)],
)
def test_declared_bytes_are_those_of_the_program(names, compressor):
    params = start({name: SHAPES[name] for name in names}) | {"h": jnp.ones((2, 2), jnp.bfloat16)}
    given = batch(problem(8, sum(x.size for x in params.values())), 0, np.float32)
    laws.declared_bytes(
        trainer_of(sharded(muon(), compressor=compressor), 8, 8), params, given, steps=2
    )


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), sample([(2, 3), (6, 4), (3, 16)], [(2, 3)]))
def test_a_resize_loses_nothing_of_the_optimizer(x64, old, new):
    def resized(algorithm):
        before, after = (trainer_of(algorithm, workers, 1) for workers in (old, new))
        state = trained(before, before.init(start()), range(2))
        return vector(trained(after, jd.resize(state, before, after).state, range(2, 4)))

    np.testing.assert_allclose(
        resized(sharded(muon())), resized(jd.all_reduce(muon())), rtol=0, atol=1e-10
    )


@pytest.mark.slow
@pytest.mark.optimized
def test_reproducible_steps_have_the_same_bits_on_any_layout():
    trainers = [trainer_of(sharded(muon()), 4, devices, reproducible=True) for devices in (1, 4)]
    np.testing.assert_array_equal(
        *(vector(trained(x, x.init(start()), range(3), np.float32)) for x in trainers)
    )


@pytest.mark.slow
def test_the_gradient_norm_is_that_of_the_mean(x64):
    trainers = [
        trainer_of(make(muon()), 24, 4, gradient_norm=True) for make in (sharded, jd.all_reduce)
    ]
    given = batch(problem(24, sum(x.size for x in start().values())), 0, np.float64)
    left, right = (x.step(x.init(start()), given)[1]["gradient_norm"] for x in trainers)
    np.testing.assert_allclose(left, right, rtol=1e-6)


@pytest.mark.slow
def test_sharding_by_leaf_passes_the_conformance_checks():
    assert jd.testing.check(sharded(muon()), workers=4, params=start())


@pytest.mark.parametrize(
    ("algorithm", "words"),
    [
        (
            sharded(optax.flatten(optax.sgd(0.1))),
            r"combines params\['a'\] and params\['b'\]",
        ),
        (jd.faulty(sharded(optax.sgd(0.1)), jd.faults.workers_lost([1])), "on one worker only"),
    ],
)
def test_invalid_settings_are_rejected(algorithm, words):
    with pytest.raises(jd.Refused, match=words):
        trainer_of(algorithm, 4, 2).init(start())


@pytest.mark.medium
@pytest.mark.parametrize("unit", ["element", "leaf"])
def test_the_learning_rate_may_be_traced(unit):
    def stepped(rate):
        algorithm = jd.sharded_all_reduce(optax.sgd(rate), unit=unit)
        trainer = jd.execute(algorithm, lambda x, g, key: (x @ g, {}), workers=2, mesh=mesh_of(1))
        return trainer.readout(trainer.step(trainer.init(jnp.zeros(2)), jnp.ones((2, 2)))[0])

    np.testing.assert_allclose(
        jax.jit(jax.vmap(stepped))(jnp.array([0.5, 2.0])), [[-0.5] * 2, [-2] * 2]
    )


@pytest.mark.slow
@pytest.mark.essential
def test_no_collective_is_inside_a_branch_if_a_worker_has_several_devices():
    """Workers take different branches, and would wait for each other for ever."""
    mesh = jax.make_mesh((4, 2), ("worker", "fsdp"))
    params = start({"a": (3, 64, 64), "b": (3, 64, 128)})

    def squares(x, batch, key):
        return sum(jnp.sum((batch @ leaf) ** 2) for leaf in x.values()), {}

    sharding = {"a": jax.P(None, "fsdp"), "b": jax.P(None, None, "fsdp")}
    trainer = jd.execute(sharded(muon()), squares, workers=4, mesh=mesh, sharding=sharding)
    transfers = jd.audit.inspect(trainer.lower(params, np.ones((4, 2, 64), np.float32))).transfers
    assert transfers
    assert not [x for x in transfers if x.branch]
