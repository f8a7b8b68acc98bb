"""Sharded optimizers with global norms and other totals take the steps of `all_reduce`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import one_in, sample
from trajectories import mesh_of

import jaxdist as jd
from jaxdist.algorithms.base import bytes_sent
from jaxdist.algorithms.synchronous.matrix_plan import make_plan
from jaxdist.algorithms.synchronous.sharded_matrices import MatricesLocal
from jaxdist.testing import laws

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]
UNITS = ["element", "leaf"]
# With four workers the first two are one kind of matrices, and the last two are padded.
SHAPES = {"a": (4, 3), "b": (4, 3), "s": (), "v": (5,)}
CLIP = optax.clip_by_global_norm(0.5)
ADAMW = optax.chain(CLIP, optax.adamw(0.1))
MUON = optax.chain(CLIP, optax.contrib.muon(0.1))


def start(shapes=SHAPES, dtype=float):
    draw = np.random.default_rng(0)
    return {name: jnp.asarray(draw.normal(size=shape), dtype) for name, shape in shapes.items()}


def loss(params, scale, key):
    leaves = jax.tree.leaves(params)
    return sum(jnp.sum((scale * x.astype(scale.dtype) - 1) ** 2) for x in leaves), {}


def trainer_of(algorithm, workers=4, devices=2, **options):
    return jd.execute(algorithm, loss, workers=workers, **{"mesh": mesh_of(devices), **options})


def trained(trainer, state, steps=range(4)):
    for t in steps:
        scales = jnp.tile(jnp.array([0.5, 2.0 + t]), trainer.workers // 2)
        state, _ = trainer.step(state, scales)
    return state


def assert_equals_all_reduce(optimizer, unit, params, *, atol=1e-10, **options):
    """Returns the sharded state."""
    trainers = [
        trainer_of(jd.sharded_all_reduce(optimizer, unit=unit), **options),
        trainer_of(jd.all_reduce(optimizer)),
    ]
    ends = [trained(x, x.init(params)) for x in trainers]
    assert_close(*(x.shared.params for x in ends), atol)
    return ends[0]


def assert_close(left, right, atol=1e-10):
    for a, b in zip(*map(jax.tree.leaves, (left, right)), strict=True):
        assert a.dtype == b.dtype
        np.testing.assert_allclose(*map(np.float64, (a, b)), rtol=0, atol=atol, equal_nan=False)


def mapped(function):
    return optax.stateless(lambda g, _: jax.tree.map(function, g))


def over_all(reduce, term):
    """Divides by a reduction of all leaves. Padding would change it."""

    def update(g, _):
        total = reduce(jnp.stack([reduce(term(x)) for x in jax.tree.leaves(g)]))
        return jax.tree.map(lambda x: -0.01 * x / total, g)

    return optax.stateless(update)


LABELS = {"a": 0, "b": 1, "s": 1, "v": 0}
# The second value says whether equal shards of every leaf are enough.
OPTIMIZERS = {
    "adamw": (ADAMW, True),
    "muon": (MUON, False),
    "after adam": (optax.chain(optax.scale_by_adam(), CLIP, optax.scale(-0.1)), True),
    "twice": (optax.chain(MUON, optax.clip_by_global_norm(0.01)), False),
    "injected": (
        optax.inject_hyperparams(
            lambda limit: optax.chain(optax.clip_by_global_norm(limit), optax.sgd(0.1))
        )(optax.linear_schedule(0.5, 2.0, 3)),
        True,
    ),
    "several steps": (
        optax.MultiSteps(ADAMW, 2, should_skip_update_fn=optax.skip_not_finite),
        True,
    ),
    "masked": (optax.chain(optax.masked(CLIP, jax.tree.map(bool, LABELS)), optax.sgd(0.01)), True),
    "partition": (optax.partition({0: ADAMW, 1: optax.chain(CLIP, optax.sgd(0.1))}, LABELS), True),
    "trust ratios": (optax.chain(CLIP, optax.lars(10.0)), None),
    "padding is not zero": (optax.chain(mapped(lambda g: g + 9), CLIP, optax.sgd(0.1)), True),
    "smallest": (over_all(jnp.min, jnp.abs), True),
    "largest": (over_all(jnp.max, lambda x: -jnp.abs(x)), True),
    "mean of means": (over_all(jnp.mean, jnp.abs), False),
    "by the loss": (optax.chain(ADAMW, optax.contrib.reduce_on_plateau(0.5, 1)), True),
    "polyak": (optax.polyak_sgd(0.1), None),
    "mask by shape": (
        optax.chain(CLIP, optax.adamw(0.1, mask=lambda x: jax.tree.map(lambda y: y.ndim > 0, x))),
        False,
    ),
    "rare functions": (
        mapped(lambda g: -0.1 * jnp.hypot(*jnp.frexp(g)) * jnp.select([g > 0], [1.0], -1.0)),
        None,
    ),
}


@pytest.mark.parametrize("unit", UNITS)
@pytest.mark.parametrize("name", sample([*OPTIMIZERS], ["adamw", "muon"]))
def test_an_optimizer_with_totals_takes_the_steps_of_all_reduce(x64, name, unit):
    optimizer, is_elementwise = OPTIMIZERS[name]
    state = assert_equals_all_reduce(optimizer, unit, start())
    if unit == "element" and is_elementwise is not None:
        assert isinstance(state.local.inner, MatricesLocal) != is_elementwise


@pytest.mark.slow
@pytest.mark.parametrize(("unit", "optimizer"), [("element", ADAMW), ("leaf", MUON)], ids=UNITS)
def test_one_element_that_is_not_finite_makes_all_workers_skip_the_step(x64, unit, optimizer):
    def linear(params, factor, key):
        return loss(params, jnp.ones(()), key)[0] + factor * params["b"][3, 2], {}

    ends = []
    for algorithm in (lambda x: jd.sharded_all_reduce(x, unit=unit), jd.all_reduce):
        trainer = jd.execute(algorithm(optax.apply_if_finite(optimizer, 3)), linear, workers=4)
        state = trainer.init(start())
        for factor in (1.0, np.nan, 2.0):
            state, _ = trainer.step(state, np.array([0, 0, factor, 0]))
        ends.append(trainer.readout(state))
    assert_close(*ends)


@pytest.mark.slow
@pytest.mark.parametrize("unit", UNITS)
def test_clipping_and_skipping_share_one_all_reduce_of_scalars(unit):
    params, scales = start(dtype=jnp.bfloat16), np.ones(4, np.float32)
    algorithms = [
        jd.sharded_all_reduce(optimizer, unit=unit)
        for optimizer in (optax.adamw(0.1), optax.apply_if_finite(ADAMW, 3))
    ]
    trainers = [trainer_of(x, devices=4) for x in algorithms]
    plain, clipped = (jd.audit.collectives(x.lower(params, scales)) for x in trainers)
    assert len(clipped) == len(plain) + 1
    less, more = (bytes_sent(x, params, 0, workers=4) for x in algorithms)
    assert more - less == 2 * 4 * len(SHAPES)
    laws.declared_bytes(trainers[1], params, scales, steps=1)


def test_the_bytes_of_a_maximum_are_declared():
    trainer = trainer_of(jd.sharded_all_reduce(OPTIMIZERS["largest"][0]), devices=4)
    laws.declared_bytes(trainer, start(dtype=jnp.bfloat16), np.ones(4, np.float32), steps=1)


def test_clipping_does_not_change_which_worker_has_which_matrix():
    shapes = jax.eval_shape(lambda: start(SHAPES | {"c": (4, 3)}, jnp.bfloat16))
    plain, clipped = (
        make_plan(optimizer, shapes, 4) for optimizer in (optax.contrib.muon(0.1), MUON)
    )
    assert (clipped.rows, clipped.even, clipped.kinds) == (plain.rows, plain.even, plain.kinds)


def fsdp():
    sharding = {"a": jax.P("fsdp"), "b": jax.P("fsdp"), "s": jax.P(), "v": jax.P()}
    return {"mesh": jax.make_mesh((2, 2), ("worker", "fsdp")), "sharding": sharding}


OPTIONS = {
    "fsdp": fsdp,
    "overlap": lambda: {"overlap": True, "devices": 4},
    "reproducible": lambda: {"reproducible": True},
}


@pytest.mark.parametrize("optimizer", [ADAMW, MUON], ids=["adamw", "muon"])
@pytest.mark.parametrize("name", one_in(3, OPTIONS))
def test_totals_work_with_the_options_of_a_step(x64, name, optimizer):
    assert_equals_all_reduce(optimizer, "element", start(), **OPTIONS[name]())


@pytest.mark.slow
@pytest.mark.parametrize("unit", UNITS)
def test_the_norm_of_bfloat16_is_summed_in_float32(unit):
    optimizer = optax.chain(CLIP, optax.sgd(1.0))
    assert_equals_all_reduce(optimizer, unit, start(dtype=jnp.bfloat16), atol=0)


BY_RANK = optax.chain(
    CLIP, optax.adamw(0.1, weight_decay=0.1, mask=lambda x: jax.tree.map(lambda y: y.ndim > 1, x))
)


@pytest.mark.parametrize(
    ("optimizer", "by_leaf"),
    one_in(3, [(BY_RANK, [False, True, False]), (MUON, [True] * 3), (ADAMW, [False] * 3)]),
    ids=["by rank", "muon", "adamw"],
)
def test_checkpoints_and_resizes_lose_nothing(x64, tmp_path, optimizer, by_leaf):
    """Six workers flatten the matrix, which a mask by shape must not see."""
    params = start({"a": (4, 5), "v": (5,)})
    trainers = [trainer_of(jd.sharded_all_reduce(optimizer), workers, 1) for workers in (4, 6, 2)]
    state = trainers[0].init(params)
    for t, (old, new) in enumerate(zip(trainers, [*trainers[1:], trainers[-1]], strict=True)):
        assert isinstance(state.local.inner, MatricesLocal) == by_leaf[t]
        jd.checkpoint.save(tmp_path, t + 1, trained(old, state, [t]))
        state = jd.resize(jd.checkpoint.restore(tmp_path, old.init(params)).state, old, new).state
    whole = trainer_of(jd.all_reduce(optimizer))
    assert_close(state.shared.params, trained(whole, whole.init(params), range(3)).shared.params)


@pytest.mark.slow
@pytest.mark.parametrize("unit", UNITS)
def test_padding_stays_finite(x64, unit):
    optimizer = optax.chain(mapped(lambda g: g / jnp.abs(g)), CLIP, optax.sgd(0.1, momentum=0.9))
    state = assert_equals_all_reduce(optimizer, unit, start())
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(state))


def in_a_jit(constant):
    def update(g, _):
        return {name: jax.jit(lambda x, n=name: -x * constant(n, x))(x) for name, x in g.items()}

    return optax.stateless(update)


CONSTANTS = {
    "of a matrix": in_a_jit(
        lambda name, x: jnp.linalg.norm(x) ** -1 * np.full((4, 3), ord(name) / 99)
    ),
    "of the rows": in_a_jit(lambda name, x: np.full((1, 3), 0.1 / len(x))),
    "of another leaf": optax.stateless(
        lambda g, _: {"a": -0.01 * g["a"], "b": -g["b"] / jnp.linalg.norm(g["b"]) / len(g["a"])}
    ),
}


@pytest.mark.parametrize("name", CONSTANTS)
def test_every_matrix_gets_its_own_constants(x64, name):
    assert_equals_all_reduce(CONSTANTS[name], "leaf", start({"a": (4, 3), "b": (4, 3)}))


@pytest.mark.parametrize("unit", UNITS)
def test_the_state_of_a_leaf_may_be_a_python_float(x64, unit):
    def update(g, rates, _):
        decayed = {"a": 0.02, "b": rates["b"] / (1 + jnp.abs(g["b"]).max())}
        return jax.tree.map(lambda x, rate: -rate * x, g, rates), decayed

    params, rates = start({"a": (4, 3), "b": (4, 3)}), {"a": 0.01, "b": 0.03}
    floats = optax.GradientTransformation(lambda _: rates, update)
    arrays = optax.GradientTransformation(
        lambda _: jax.tree.map(jnp.asarray, rates),
        lambda *given: jax.tree.map(jnp.asarray, update(*given)),
    )
    trainers = map(trainer_of, (jd.sharded_all_reduce(floats, unit=unit), jd.all_reduce(arrays)))
    assert_close(*(trained(x, x.init(params)).shared.params for x in trainers))


@pytest.mark.slow
@pytest.mark.parametrize("unit", UNITS)
def test_totals_work_in_a_shard_map_of_ones_own(x64, unit):
    inner, params = jd.as_optax(jd.sharded_all_reduce(ADAMW, unit=unit)), start()

    @jax.shard_map(mesh=mesh_of(4), in_specs=jax.P("worker"), out_specs=jax.P("worker"))
    def step(scale):
        grads = jax.tree.map(lambda x: 2 * scale[0] * (scale[0] * x - 1), params)
        updates, _ = inner.update(grads, inner.init(params), params)
        return jax.tree.map(lambda x: x[None], optax.apply_updates(params, updates))

    whole = trainer_of(jd.all_reduce(ADAMW))
    ends = jax.jit(step)(jnp.array([0.5, 2.0] * 2))
    assert_close(
        jax.tree.map(lambda x: np.asarray(x)[3], ends),
        trained(whole, whole.init(params), [0]).shared.params,
    )
