"""A method inside an optax loop of one's own takes the steps that the trainer takes."""

from functools import partial

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from trajectories import batch, mesh_of, problem, shared_trainer

import jaxdist as jd
from jaxdist import worker
from jaxdist.errors import Refused

W = 8


MAPS = {
    "pmap": lambda f: jax.pmap(f, axis_name="worker", devices=jax.devices()[:W]),
    "vmap": lambda f: jax.jit(jax.vmap(f, axis_name="worker")),
}


def own_loop(algorithm, data, steps, *, parts=(), value=True, mapped=MAPS["pmap"]):
    """The points before every step of a loop, as somebody writes it who has optax."""
    optimizer = jd.as_optax(algorithm)

    def init(_):
        params = cases.start(data.dimension, jnp.float64, parts=parts)
        return worker.vary((params, optimizer.init(params)))

    def step(carry, batch):
        params, state = carry

        def loss(params):
            return cases.loss(params, batch, None)[0]

        loss_value, grads = jax.value_and_grad(loss)(params)
        seen = {"value": loss_value, "value_fn": loss} if value else {}
        updates, state = optimizer.update(grads, state, params, **seen)
        return optax.apply_updates(params, updates), state

    start, go = map(mapped, (init, step))
    carry, points = start(jnp.zeros(W)), []
    for t in range(steps):
        points.append(cases.flat(carry[0]))
        carry = go(carry, batch(data, t, np.float64))
    return np.stack(points)


def trainers(trainer, data, steps, *, parts=()):
    """The points before every step of the trainer."""
    state, points = trainer.init(cases.start(data.dimension, jnp.float64, parts=parts)), []
    for t in range(steps):
        points.append(cases.flat(trainer.gradient_at(state)))
        state, _ = trainer.step(state, batch(data, t, np.float64))
    return np.stack(points)


# Those who do not deliver have a gradient all the same in a loop of one's own: it may not be pushed.
@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "label"), cases.sample([("downpour", "sums"), *cases.FIRST_OF_FAMILIES])
)
def test_as_optax_takes_the_steps_of_the_trainer(x64, name, label):
    case, data = cases.case(name, label), problem(W)
    trainer = shared_trainer(name, label, workers=W, devices=W)
    expected = trainers(trainer, data, 10, parts=case.parts)
    points = own_loop(case.make(W), data, 10, parts=case.parts)
    np.testing.assert_allclose(points, expected, rtol=0, atol=1e-10)
    assert np.ptp(points, axis=0).min() > 1e-3


@pytest.mark.slow
@pytest.mark.essential
def test_as_optax_draws_what_the_trainer_draws(x64):
    algorithm, data = (
        jd.all_reduce(optax.sgd(0.1), compressor=jd.compress.random_k(0.4)),
        problem(W),
    )
    trainer = jd.execute(algorithm, cases.loss, workers=W, mesh=mesh_of(W))
    expected = trainers(trainer, data, 5)
    np.testing.assert_allclose(own_loop(algorithm, data, 5), expected, rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.essential
def test_as_optax_of_faulty_leaves_out_absent_workers(x64):
    lost = jd.faults.workers_lost([2, 5], stop=10**6)
    algorithm, data = jd.faulty(jd.local_sgd(optax.sgd(0.1), period=2), lost), problem(W)
    trainer = jd.execute(algorithm, cases.loss, workers=W, mesh=mesh_of(W))
    points = own_loop(algorithm, data, 6)
    np.testing.assert_allclose(points, trainers(trainer, data, 6), rtol=0, atol=1e-10)
    assert np.ptp(points[:, [2, 5]], axis=0).max() == 0


def test_a_line_search_requires_the_loss(x64):
    with pytest.raises(Refused, match=r"jd.lbfgs .* value=loss, value_fn=loss_of_params"):
        own_loop(jd.lbfgs(), problem(W), 1, value=False)


@pytest.mark.medium
@cases.by_default(cases.FIRST_OF_FAMILIES, cases.FIRST)
def test_workers_under_vmap_match_workers_on_devices(x64, name, label):
    case, data = cases.case(name, label), problem(W)
    points = [
        own_loop(case.make(W), data, 6, parts=case.parts, mapped=mapped) for mapped in MAPS.values()
    ]
    np.testing.assert_allclose(points[0], points[1], rtol=0, atol=1e-10)


def with_changes(optimizer, change, *, start=0.0, axis="batch"):
    """Parameters and state after four steps along fixed gradients; `change(params, t)` precedes each."""
    grads = np.random.default_rng(0).normal(size=(4, 4, 5))

    def train(grads):
        def step(carry, given):
            params = jax.tree.map(lambda x: change(x, given[0]), carry[0])
            updates, state = optimizer.update(jnp.split(given[1], [2, 3]), carry[1], params)
            return (optax.apply_updates(params, updates), state), None

        params = jnp.split(jnp.full(5, start, float), [2, 3])
        params, state = jax.lax.scan(
            step, (params, optimizer.init(params)), (jnp.arange(4), grads)
        )[0]
        return params, optimizer.readout(state) if hasattr(optimizer, "readout") else params

    return [*map(cases.flat, jax.jit(jax.vmap(train, axis_name=axis))(grads))]


SGD, RING = optax.sgd(0.1, momentum=0.5), jd.topology.ring(4)
CLOCK = jd.clock.speeds([1.0, 1.0, 0.5, 0.5])
CHANGED = {
    "diloco": lambda: jd.diloco(SGD, optax.sgd(1.0), period=2),
    "gossip": lambda: jd.gossip(SGD, RING),
    "push_sum": lambda: jd.push_sum(SGD, jd.topology.exponential(4)),
    "gradient_tracking": lambda: jd.gradient_tracking(SGD, RING),
    "delayed": lambda: jd.delayed(SGD, delay=2),
    "server": lambda: jd.downpour(SGD, clock=CLOCK),
    "sharded server": lambda: jd.downpour(SGD, clock=CLOCK, server="sharded"),
    "zero": lambda: jd.sharded_all_reduce(SGD),
    "whole leaves": lambda: jd.sharded_all_reduce(
        optax.chain(optax.clip_by_block_rms(0.1), SGD), unit="leaf"
    ),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", cases.one_in(3, CHANGED))
def test_a_change_of_the_parameters_lasts_and_reaches_the_readout(x64, name):
    optimizer = jd.as_optax(CHANGED[name](), axis_name="batch")
    shifted = with_changes(optimizer, lambda x, t: jnp.where(t == 1, x + 5, x))
    np.testing.assert_allclose(shifted, np.add(with_changes(optimizer, lambda x, t: x), 5))


@pytest.mark.slow
@pytest.mark.essential
def test_weights_that_are_loaded_after_init_are_the_initial_model(x64):
    algorithm = jd.averaged(jd.diloco(SGD, optax.sgd(0.7, momentum=0.9), period=2), decay=0.9)
    optimizer = jd.as_optax(algorithm, axis_name="batch")
    loaded = with_changes(optimizer, lambda x, t: jnp.where(t == 0, 5.0, x))
    np.testing.assert_allclose(loaded, with_changes(optimizer, lambda x, t: x, start=5.0))


@pytest.mark.medium
def test_weight_clipping_and_decay_equal_those_of_optax(x64):
    inner = optax.chain(optax.add_decayed_weights(0.5), SGD)
    plain = optax.chain(optax.stateless(lambda g, _: jax.lax.pmean(g, "batch")), inner)
    optimizers = jd.as_optax(jd.all_reduce(inner), axis_name="batch"), plain
    np.testing.assert_allclose(
        *(with_changes(x, lambda x, t: x.clip(-0.02, 0.02)) for x in optimizers)
    )


def test_the_readout_sees_a_change_after_the_last_update():
    optimizer = jd.as_optax(jd.all_reduce(optax.sgd(1.0)))

    def clipped(params):
        updates, state = optimizer.update(-params, optimizer.init(params), params)
        return optimizer.readout(state, (params + updates).clip(0, 1.5))

    np.testing.assert_array_equal(MAPS["vmap"](clipped)(jnp.ones(2)), 1.5)


def test_a_reduced_gradient_is_rejected_and_each_fix_gives_the_mean_step():
    def stepped(gradient, **options):
        optimizer = jd.as_optax(jd.all_reduce(optax.sgd(1.0)), **options)

        @jax.shard_map(mesh=mesh_of(4), in_specs=(jax.P(), jax.P("worker")), out_specs=jax.P())
        def step(params, x):
            return optimizer.update(gradient(params, x), optimizer.init(params), params)

        return -float(jax.jit(step)(jnp.zeros(()), jnp.arange(4.0))[0])

    summed = jax.grad(lambda params, x: jnp.mean(x * params))

    def local(params, x):
        return summed(jax.lax.pcast(params, "worker", to="varying"), x)

    def averaged(params, x):
        return jax.lax.pmean(local(params, x), "worker")

    for gradient, reduced in (summed, "sum"), (averaged, "mean"):
        with pytest.raises(Refused, match=r"4 times too large.*pcast.*reduced='sum'"):
            stepped(gradient)
        assert stepped(gradient, reduced=reduced) == 1.5
    assert stepped(local) == stepped(local, reduced="sum") == 1.5
    with pytest.raises(Refused, match="reduced=True: expected 'sum' or 'mean'"):
        stepped(local, reduced=True)


@pytest.mark.slow
@pytest.mark.essential
def test_both_ways_to_a_loss_over_all_devices_equal_pmap(standard_promotion):
    x = np.random.default_rng(0).normal(size=(4, 2, 3)).astype(np.float32)

    def network(axis):
        return nn.Sequential([nn.Dense(3), nn.BatchNorm(False, axis_name=axis)])

    def contrastive(variables, x, key, axis="batch"):
        y, updates = network(axis).apply(variables, x, mutable=["batch_stats"])
        others = jax.lax.all_gather(y, axis, tiled=True) if axis else y
        return jnp.mean(jax.nn.logsumexp(x @ others.T, 1) - (x * y).sum(1)), updates

    def by_pmap(optimizer):
        def step(x):
            params = start["params"]
            grads, updates = jax.grad(
                lambda p: contrastive({**start, "params": p}, x, None), has_aux=True
            )(params)
            change, _ = optimizer.update(grads, optimizer.init(params), params)
            return {"params": optax.apply_updates(params, change), **updates}

        return jax.tree.map(lambda x: np.asarray(x)[0], jax.pmap(step, "batch")(x))

    start, algorithm = jax.jit(network(None).init)(jax.random.key(0), x[0]), jd.all_reduce(SGD)
    trainer = jd.execute(algorithm, contrastive, workers=4, mutable="batch_stats")
    with pytest.raises(
        Refused, match=r"as_optax\(algorithm, axis_name='batch'\).*global batch.*without workers="
    ):
        trainer.check(trainer.abstract_state(start), x)
    trainer = jd.execute(
        algorithm,
        lambda *given: contrastive(*given, None),
        workers=1,
        spread_examples=True,
        mutable="batch_stats",
    )
    spread = trainer.readout(trainer.step(trainer.init(start), x.reshape(1, 8, 3))[0])
    expected = by_pmap(optax.chain(optax.stateless(lambda g, _: jax.lax.pmean(g, "batch")), SGD))
    for model in spread, by_pmap(jd.as_optax(algorithm, axis_name="batch")):
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), model, expected)


def stacked(function):
    """Maps a function over four workers by a `shard_map` that splits all arguments."""

    @jax.shard_map(mesh=mesh_of(4), in_specs=jax.P("worker"), out_specs=jax.P("worker"))
    def of_block(*given):
        return jax.tree.map(lambda x: x[None], function(*jax.tree.map(lambda x: x[0], given)))

    return jax.jit(of_block)


GRADS = np.random.default_rng(0).normal(size=(4, 4, 5))  # [workers, steps, parameters]


def scanned(optimizer, params, state, grads, change=lambda x: x):
    def step(carry, grads):
        updates, state = optimizer.update(grads, carry[1], carry[0])
        return (change(carry[0] + updates), state), None

    return jax.lax.scan(step, (params, state), grads)[0]


@pytest.mark.medium
@pytest.mark.parametrize("name", cases.one_in(3, CHANGED))
def test_a_shard_map_takes_a_stacked_state_and_one_that_it_has_just_made(x64, name):
    optimizer, start = jd.as_optax(CHANGED[name]()), jnp.ones((4, 5))

    def train(params, grads, state=None):
        params, state = scanned(optimizer, params, state or optimizer.init(params), grads)
        return optimizer.readout(state, params)

    expected = MAPS["vmap"](train)(start, GRADS)
    for state in None, stacked(optimizer.init)(start):
        np.testing.assert_allclose(stacked(train)(start, GRADS, state), expected)


STARTS = np.random.default_rng(1).normal(size=(4, 5))


def train_from(optimizer, initial, loaded, grads):
    """The parameters and the readout after some steps; `loaded` replaces what `init` was given."""
    params, state = scanned(optimizer, loaded, optimizer.init(initial), grads)
    return params, optimizer.readout(state)


WITH_GLOBAL_MODEL = {
    "all_reduce": lambda: jd.all_reduce(SGD),
    "ema of diloco": lambda: jd.averaged(CHANGED["diloco"](), decay=0.9),
    **{name: CHANGED[name] for name in ("sharded server", "delayed", "zero", "whole leaves")},
}


@pytest.mark.medium
@pytest.mark.parametrize("name", cases.one_in(3, WITH_GLOBAL_MODEL))
@pytest.mark.parametrize("mapped", [stacked, MAPS["vmap"]], ids=["shard_map", "vmap"])
def test_workers_with_different_initial_weights_continue_from_the_first(x64, name, mapped):
    train = mapped(partial(train_from, jd.as_optax(WITH_GLOBAL_MODEL[name]())))
    first = STARTS[[0, 0, 0, 0]]
    expected = train(first, first, GRADS)
    np.testing.assert_allclose(train(STARTS, STARTS, GRADS), expected, rtol=0, atol=1e-12)


@pytest.mark.medium
def test_workers_of_one_model_that_load_different_weights_continue_from_the_first(x64):
    train = MAPS["vmap"](partial(train_from, jd.as_optax(jd.all_reduce(optax.sgd(1.0)))))
    expected = np.broadcast_to(STARTS[0] - GRADS.sum(1).mean(0), (2, 4, 5))
    np.testing.assert_allclose(train(0 * STARTS, STARTS, GRADS), expected, rtol=0, atol=1e-12)


@pytest.mark.medium
def test_gossip_keeps_different_initial_weights(x64):
    train = MAPS["vmap"](partial(train_from, jd.as_optax(jd.gossip(SGD, RING))))
    _, readout = train(STARTS, STARTS, 0 * GRADS)
    np.testing.assert_allclose(readout[0], STARTS.mean(0), rtol=0, atol=1e-12)


@pytest.mark.medium
@pytest.mark.parametrize("rate", [0.7, 1.0])
@pytest.mark.parametrize("mapped", [stacked, MAPS["vmap"]], ids=["shard_map", "vmap"])
def test_the_global_model_and_its_ema_are_those_of_the_clipped_weights(x64, rate, mapped):
    sgd, is_local = optax.sgd(1.0), rate == 1
    inner = jd.local_sgd(sgd, period=2) if is_local else jd.diloco(sgd, optax.sgd(rate), period=2)
    optimizer = jd.as_optax(jd.averaged(inner, decay=0.5))

    def train(x, grads):
        x, state = scanned(optimizer, x, optimizer.init(x), grads, lambda x: x.clip(-0.3, 0.3))
        return optimizer.readout(state, x)

    x = z = average = np.zeros((4, 5))
    for t in range(4):
        x = x - GRADS[:, t]
        if t % 2:
            x = z = (z + rate * (x - z).mean(0)).clip(-0.3, 0.3)
        x = x.clip(-0.3, 0.3)
        average = (average + (x.mean(0) if is_local else z)) / 2
    np.testing.assert_allclose(mapped(train)(jnp.zeros((4, 5)), GRADS), average, atol=1e-12)


@pytest.mark.medium
def test_a_guard_around_it_skips_on_all_workers_of_a_vmap_and_is_rejected_elsewhere(x64):
    optimizer = optax.apply_if_finite(jd.as_optax(jd.all_reduce(optax.sgd(1.0))), 3)
    start, grads = jnp.zeros((4, 5)), GRADS.copy()
    grads[2, 1, 0] = np.nan

    def train(x, grads):
        return scanned(optimizer, x, optimizer.init(x), grads)[0]

    expected = -GRADS[:, [0, 2, 3]].sum(1).mean(0)
    np.testing.assert_allclose(MAPS["vmap"](train)(start, grads), [expected] * 4)
    with pytest.raises(jd.Refused, match="apply_if_finite around jd.as_optax"):
        jax.eval_shape(jax.pmap(train, "worker"), start, grads)


def test_transformations_that_spoil_an_exchange_from_outside_are_rejected():
    def trace(optimizer):
        jax.eval_shape(
            MAPS["vmap"](lambda x: optimizer.update(x, optimizer.init(x), x)), jnp.ones(W)
        )

    local = jd.as_optax(jd.local_sgd(SGD, period=2))
    trace(optax.chain(optax.clip(1.0), local))
    trace(optax.chain(local, optax.zero_nans(), optax.identity()))
    trace(optax.chain(jd.as_optax(jd.all_reduce(SGD)), optax.scale(0.1)))
    with pytest.raises(jd.Refused, match="chain changes the updates"):
        trace(optax.chain(local, optax.scale(0.1)))
    with (
        jax.numpy_dtype_promotion("standard"),
        pytest.raises(jd.Refused, match="MultiSteps around"),
    ):
        trace(optax.MultiSteps(local, 2, should_skip_update_fn=optax.skip_not_finite))


def test_a_sum_is_rejected_where_jax_makes_none():
    optimizer = jd.as_optax(jd.all_reduce(SGD), reduced="sum")
    with pytest.raises(Refused, match="JAX sums no gradient"):
        MAPS["pmap"](lambda x: optimizer.update(x, optimizer.init(x), x))(jnp.ones(W))
