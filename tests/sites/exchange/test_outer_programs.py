"""The outer step of an algorithm by itself: two sites that take it together do what its update does."""

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from references.problem import quadratic

import jaxdist as jd
from jaxdist.algorithms.local_updates.schedule_state import (
    schedule_numbers,
    with_schedule_numbers,
)
from jaxdist.execution.execute import build_trainer
from jaxdist.execution.options import Execution
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.identity.hyperparameter_fingerprint import digest_formulas

WORKERS = 4
ROUNDS = 3
METHODS = {
    (name, label): case
    for name, labels in cases.CASES.items()
    for label, case in labels.items()
    # test_site_streaming.py has the outer steps of fragments.
    if (outer := case.make(WORKERS).outer_step) and not outer.fragments
}


def noisy(x, batch, key):
    """The loss of the cases, with noise that each worker draws for itself."""
    return cases.loss(x, batch, key)[0] + 0.1 * x @ jax.random.normal(key, x.shape), {}


def test_these_methods_have_an_outer_step_by_itself():
    names = {"diloco", "local_sgd", "federated", "block_momentum", "slow_momentum"}
    assert {name for name, _ in METHODS} == names


@pytest.mark.medium
def test_formulas_differ_by_the_role_of_a_number_and_not_by_the_site(standard_promotion):
    def of(*, b1=0.9, b2=0.99, boundary=100, nesterov=False, first=0, **execution):
        inner = optax.adam(optax.piecewise_constant_schedule(0.1, {boundary: 0.5}), b1, b2)
        algorithm = jd.diloco(inner, optax.sgd(0.7, 0.9, nesterov), period=2)
        trainer = build_trainer(
            algorithm, noisy, workers=2, execution=Execution(**execution), first=first
        )
        return digest_formulas(trainer, jax.eval_shape(trainer.init, jnp.ones(6)))

    usual = of()
    assert of(first=2, reproducible=True, model_axes=(("fsdp", 2),)) == usual
    for other, name in [
        (of(b1=0.99, b2=0.9), "local optimizer"),
        (of(boundary=2), "local optimizer"),
        (of(nesterov=True), "outer optimizer"),
    ]:
        assert [x for x in usual if usual[x] != other[x]] == [name]


@pytest.mark.medium
def test_error_feedback_compiles_its_compressor_once(caplog):
    algorithm = jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=2)
    trainer = build_trainer(algorithm, noisy, workers=WORKERS, execution=Execution())
    programs = OuterPrograms(
        SiteWorkers.from_trainer(trainer), jd.compress.error_feedback(jd.compress.top_k(0.5))
    )
    state = trainer.init(jnp.ones(6))
    with jax.log_compiles():
        programs.encode(state, programs.encode(state)[2])
    assert sum(x.startswith("Compiling jit(encoded)") for x in caplog.messages) == 1


@pytest.mark.medium
@pytest.mark.parametrize(("name", "label"), cases.sample([*METHODS], [("diloco", "nesterov")]))
def test_two_sites_take_the_steps_of_the_method(x64, name, label):
    algorithm = METHODS[name, label].make(WORKERS)
    problem = quadratic(WORKERS, 5, seed=3, noise=0.1)
    outer = algorithm.outer_step
    half = WORKERS // 2
    whole = build_trainer(algorithm, noisy, workers=WORKERS, execution=Execution())
    local = algorithm._replace(update=outer.update, outer_step=outer)
    jobs = [
        build_trainer(local, noisy, workers=half, execution=Execution(), first=first)
        for first in (0, half)
    ]
    programs = [OuterPrograms(SiteWorkers.from_trainer(job)) for job in jobs]
    states = [job.init(jnp.ones(5)) for job in jobs]
    state = whole.init(jnp.ones(5))
    for t in range(ROUNDS * outer.period):
        batch = problem.arrays(t)
        state, _ = whole.step(state, batch)
        for i, job in enumerate(jobs):
            mine = {name: x[i * half : (i + 1) * half] for name, x in batch.items()}
            states[i], _ = job.step(states[i], mine)
        if (t + 1) % outer.period == 0:
            messages = [p.encode(s)[0] for p, s in zip(programs, states, strict=True)]
            means = [jax.tree.map(np.asarray, message.mean) for message in messages]
            for i, p in enumerate(programs):
                total = p.add(p.add(None, means[0]), means[1])
                states[i] = p.take(states[i], total, 2)
    expected = whole.gradient_at(state)
    for i, job in enumerate(jobs):
        np.testing.assert_allclose(job.readout(states[i]), whole.readout(state), rtol=1e-12)
        point = job.gradient_at(states[i])
        np.testing.assert_allclose(point, expected[i * half : (i + 1) * half], rtol=1e-12)


@pytest.mark.medium
def test_a_worker_that_comes_back_takes_over_schedules_and_keeps_moments(standard_promotion):
    def after(optimizer, steps):
        state = optimizer.init(jnp.ones(3))
        for _ in range(steps):
            _, state = optimizer.update(jnp.ones(3), state, jnp.ones(3))
        return state

    schedule = optax.linear_schedule(1.0, 0.0, 100)
    optimizers = {
        "adamw": optax.adamw(schedule),
        "injected": optax.inject_hyperparams(optax.sgd)(schedule, momentum=0.9),
        "waiting": optax.MultiSteps(optax.adam(schedule), 2).gradient_transformation(),
    }
    for name, optimizer in optimizers.items():
        away = after(optimizer, 4)
        present = after(optimizer, 12)
        numbers = schedule_numbers(optimizer, jnp.ones(3), present)
        assert numbers, name
        back = with_schedule_numbers(optimizer, jnp.ones(3), away, numbers)
        assert schedule_numbers(optimizer, jnp.ones(3), back) == numbers
        for x, y in zip(jax.tree.leaves(back), jax.tree.leaves(away), strict=True):
            if jnp.ndim(x):
                np.testing.assert_array_equal(x, y)
    adam = optimizers["adamw"]
    back = with_schedule_numbers(
        adam, jnp.ones(3), after(adam, 4), schedule_numbers(adam, jnp.ones(3), after(adam, 12))
    )
    # The count of Adam belongs to its moments, that of the schedule to the steps of all.
    assert (back[0].count, back[2].count) == (4, 12)


def test_a_method_without_an_outer_step_is_rejected():
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), cases.loss, workers=2)
    with pytest.raises(jd.Refused, match="has no outer step; write jd.diloco"):
        OuterPrograms(SiteWorkers.from_trainer(trainer))


@pytest.mark.slow
@pytest.mark.parametrize(
    "compressor",
    [
        jd.compress.int8(),
        jd.compress.error_feedback(jd.compress.sign()),
        jd.compress.error_feedback(jd.compress.chunked_top_k(64, chunk=4096, bits=2)),
    ],
    ids=str,
)
def test_a_message_is_encoded_in_less_than_twice_a_devices_share_of_the_model(compressor):
    params = [jax.ShapeDtypeStruct((8, 1024, 4096), jnp.float32)] * 5
    mesh = jd.make_mesh((1, 8), ("worker", "fsdp"))
    trainer = jd.execute(
        jd.diloco(optax.sgd(0.1), optax.sgd(0.7), period=2), noisy, workers=1, mesh=mesh
    )
    message = jax.jit(OuterPrograms(SiteWorkers.from_trainer(trainer), compressor).encode)
    compiled = message.lower(trainer.abstract_state(params)).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < 2 * sum(4 * x.size for x in params) / 8
    for x in jax.tree.leaves(compiled.out_info[0].mean):
        assert x.sharding.shard_shape(x.shape) == tuple(n // 8 for n in x.shape)


@pytest.mark.medium
def test_random_rounding_differs_between_sites_and_repeats_after_a_restart():
    algorithm = jd.diloco(optax.sgd(0.1), optax.sgd(1.0), period=2)
    slopes = np.random.default_rng(0).normal(size=(1, 256)).astype(np.float32)

    def loss_fn(x, slope, key):
        return slope @ x, {}

    def encode_the_same_update(site):
        trainer = build_trainer(algorithm, loss_fn, workers=1, execution=Execution(), first=site)
        state, _ = trainer.step(trainer.init(jnp.zeros(256)), slopes)
        message = OuterPrograms(SiteWorkers.from_trainer(trainer), jd.compress.ternary()).encode(
            state
        )[0]
        return [np.asarray(x).tobytes() for x in jax.tree.leaves(message.mean)]

    payload = encode_the_same_update(site=0)
    assert encode_the_same_update(site=0) == payload
    assert encode_the_same_update(site=1) != payload
