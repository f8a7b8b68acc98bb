"""The checks every method of the catalogue must obey, whatever its file says."""

from contextlib import nullcontext

import cases
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import references
from cases import FIRST, FIRST_OF_FAMILIES, by_default
from support.compilations import traces
from trajectories import (
    batch,
    follow,
    mesh_of,
    problem,
    shared_trainer,
    trajectory,
)

import jaxdist as jd
from jaxdist.algorithms.base import bytes_sent
from jaxdist.testing import laws
from jaxdist.worker import layout

# By default one case a method at most, and where a check compiles more, of some families one method; the
# others are in the slow lane.


# Of these a server takes one message after the other, in a loop whose types have to stay.
SERVERS = [
    ("downpour", "replicated"),
    ("downpour", "sharded"),
    ("elastic_averaging", "by arrivals"),
]

# Steps that take more than two seconds to compile: of most servers and compressed methods, and of these. By
# default their program is lowered only, for its bytes.
LONG_TO_COMPILE = {
    "event_triggered", "federated", "lbfgs", "relay", "sharded_all_reduce", "streaming_diloco",
    *cases.asynchronous.CASES, *cases.compressed.CASES,
}  # fmt: skip
COMPILED = [case for case in FIRST if case[0] not in LONG_TO_COMPILE or case in FIRST_OF_FAMILIES]
LOWERED = [case for case in FIRST if case not in COMPILED or case in FIRST_OF_FAMILIES]
WITH_A_CLOCK = [case for case in FIRST if cases.case(*case).make(8).synchronization is None]

ONE_EACH = by_default(FIRST)
# The checks that compile more: a mean, neighbors, and a conditional.
THREE_THEN_FIRST = by_default(FIRST_OF_FAMILIES[:3], FIRST)
# Checks of what surrounds a method, which show the same for all methods of a family.
ONE_THEN_FAMILIES = by_default(FIRST_OF_FAMILIES[:1], FIRST_OF_FAMILIES)
TWO_THEN_FAMILIES = by_default([FIRST_OF_FAMILIES[0], FIRST_OF_FAMILIES[2]], FIRST_OF_FAMILIES)


def check_reference(name, label, trainer, *, steps):
    workers, case = trainer.workers, cases.case(name, label)
    data = problem(workers)
    points, readouts = follow(trainer, data, steps=steps, parts=case.parts)
    reference = references.REFERENCES[case.recursion or name](
        data, steps, np.ones(data.dimension), **case.reference(workers)
    )
    np.testing.assert_allclose(points, np.stack(reference.points), rtol=0, atol=1e-10)
    np.testing.assert_allclose(readouts, np.stack(reference.readout), rtol=0, atol=1e-10)


@pytest.mark.essential
@by_default(COMPILED, cases.ALL)
def test_a_method_equals_its_dense_matrix_recursion(x64, name, label):
    check_reference(name, label, shared_trainer(name, label, workers=6, devices=3), steps=13)


@by_default(FIRST_OF_FAMILIES[1:3], FIRST)
@pytest.mark.medium
def test_a_method_equals_its_recursion_with_spread_examples(x64, monkeypatch, name, label):
    monkeypatch.setattr(
        layout, "SMALL_SIZE", 2
    )  # The devices of a worker share even these messages.
    mesh = jd.make_mesh((3, 2), ("worker", "examples"))
    trainer = jd.execute(cases.case(name, label).make(6), cases.loss, workers=6, mesh=mesh)
    check_reference(name, label, trainer, steps=13)


@by_default(FIRST_OF_FAMILIES[1:3], FIRST)
@pytest.mark.medium
def test_a_method_equals_its_recursion_along_an_axis_of_the_users_mesh(x64, name, label):
    def mean_loss(x, batch, key):
        results = jax.vmap(cases.loss, (None, 0, None))(x, batch, key)
        return jax.tree.map(lambda rows: rows.mean(0), results)

    mesh = jax.make_mesh((1, 8), ("model", "data"))
    algorithm = cases.case(name, label).make(8)
    trainer = jd.execute(algorithm, mean_loss, mesh=mesh, worker_axis="data")
    check_reference(name, label, trainer, steps=9)


@THREE_THEN_FIRST
def test_a_method_equals_its_dense_matrix_recursion_with_a_device_each(x64, name, label):
    check_reference(name, label, shared_trainer(name, label, workers=8, devices=8), steps=9)


@ONE_THEN_FAMILIES
def test_a_method_equals_its_dense_matrix_recursion_on_one_device(x64, name, label):
    check_reference(name, label, shared_trainer(name, label, workers=6, devices=1), steps=9)


BRANCHED = [place for place in cases.ALL if cases.case(*place).make(6).variants is not None]


@pytest.mark.medium
@by_default([place for place in BRANCHED if place[0] == "gossip"], BRANCHED)
def test_a_step_of_each_kind_by_itself_is_the_same_step(x64, name, label):
    case, lanes = cases.case(name, label), mesh_of(3)
    options = {"workers": 6, "mesh": lanes, "overlap": True}
    check_reference(name, label, jd.execute(case.make(6), cases.loss, **options), steps=13)


def test_methods_whose_messages_need_no_gradient_have_kinds_of_steps():
    assert {name for name, _ in BRANCHED} >= {"gossip", "push_sum", "streaming_diloco"}


@pytest.mark.medium
@pytest.mark.parametrize("lost", [0.0, 1.0])
def test_the_recursion_differs_where_workers_do_not_communicate(x64, lost):
    name, label = FIRST_OF_FAMILIES[2]
    algorithm = jd.faulty(cases.case(name, label).make(6), jd.faults.link_loss(lost, seed=0))
    trainer = jd.execute(algorithm, cases.loss, workers=6, mesh=mesh_of(3))
    with pytest.raises(AssertionError, match="Not equal") if lost else nullcontext():
        check_reference(name, label, trainer, steps=8)


@pytest.mark.slow
@by_default(SERVERS, FIRST_OF_FAMILIES)
def test_an_empty_leaf_changes_nothing(name, label):
    data, workers = problem(4), 4
    trainers = [
        jd.execute(cases.case(name, label).make(workers), loss, workers=workers, mesh=mesh_of(2))
        for loss in (cases.loss, lambda x, batch, key: cases.loss(x[0], batch, key))
    ]
    x = cases.start(parts=cases.case(name, label).parts)
    states = [trainers[0].init(x), trainers[1].init((x, jnp.zeros((0, 3))))]
    for t in range(4):
        arrays = batch(data, t, np.float32)
        states = [
            trainer.step(state, arrays)[0] for trainer, state in zip(trainers, states, strict=True)
        ]
    alone, beside = (
        trainer.readout(state) for trainer, state in zip(trainers, states, strict=True)
    )
    np.testing.assert_allclose(cases.flat(beside[0]), cases.flat(alone), rtol=1e-5, atol=1e-6)
    assert beside[1].shape == (0, 3)


@pytest.mark.medium
@ONE_THEN_FAMILIES
def test_layouts_agree_in_float32(name, label):
    data, case = problem(24), cases.case(name, label)
    runs = [
        trajectory(case.make(24), data, devices=d, steps=10, dtype=np.float32, parts=case.parts)[1]
        for d in (1, 3, 8)
    ]
    for other in runs[1:]:
        np.testing.assert_allclose(other, runs[0], rtol=1e-5, atol=1e-5)


# A sum over all workers, and weighted sums over neighbors.
@pytest.mark.medium
@by_default([FIRST_OF_FAMILIES[0], FIRST_OF_FAMILIES[2]], FIRST)
@pytest.mark.optimized
def test_reproducible_is_bit_for_bit_on_one_device_and_on_others_in_another_order(name, label):
    data, case = problem(8), cases.case(name, label)
    ends = []
    for order in ([3, 1, 0, 2], [0]):
        mesh = jax.sharding.Mesh(np.array(jax.devices())[order], ("worker",))
        trainer = jd.execute(case.make(8), cases.loss, workers=8, mesh=mesh, reproducible=True)
        state = trainer.init(cases.start(parts=case.parts))
        for t in range(10):
            state, _ = trainer.step(state, batch(data, t, np.float32))
        ends.append(cases.flat(trainer.gradient_at(state)))
    assert np.array_equal(*ends)


@THREE_THEN_FIRST
def test_a_method_compiles_once_and_keeps_its_types(name, label):
    data, case = problem(8), cases.case(name, label)
    trainer = shared_trainer(name, label, workers=8, devices=8)
    state = trainer.init(cases.start(parts=case.parts))
    types = laws.types_of(state)
    for t in range(7):
        state, metrics = trainer.step(state, batch(data, t, np.float32))
        laws.stable_state(types, state)
        assert metrics["loss"].shape == ()
    laws.one_compile(trainer, steps=7)
    assert int(state.step) == 7


@ONE_THEN_FAMILIES
def test_a_scan_of_steps_is_the_steps(x64, name, label):
    data, case = problem(6), cases.case(name, label)
    trainer = shared_trainer(name, label, workers=6, devices=3)
    stepped, scanned = (trainer.init(cases.start(parts=case.parts)) for _ in range(2))
    losses = []
    for t in range(7):
        stepped, metrics = trainer.step(stepped, batch(data, t, np.float64))
        losses.append(float(metrics["loss"]))
    stacked = jax.tree.map(lambda *x: np.stack(x), *(batch(data, t, np.float64) for t in range(7)))
    scanned, metrics = trainer.steps(scanned, stacked)
    np.testing.assert_allclose(metrics["loss"], losses, atol=1e-12)
    ends = (cases.flat(trainer.gradient_at(state)) for state in (scanned, stepped))
    np.testing.assert_allclose(*ends, rtol=0, atol=1e-12)


@TWO_THEN_FAMILIES
def test_a_state_saved_as_arrays_and_put_back_resumes_identically(name, label):
    data, case = problem(8), cases.case(name, label)
    trainer = shared_trainer(name, label, workers=8, devices=8)
    state = trainer.init(cases.start(parts=case.parts))
    for t in range(3):
        state, _ = trainer.step(state, batch(data, t, np.float32))

    def through(state):
        places = jax.tree.map(lambda x: x.sharding, state)
        return jax.device_put(jax.tree.map(lambda x: np.array(x), state), places)

    rest = [batch(data, t, np.float32) for t in range(3, 9)]
    laws.resumes_identically(trainer, state, rest, through=through)


@by_default(LOWERED, cases.ALL)
def test_declared_bytes_are_the_bytes_of_the_program(name, label):
    check_bytes(name, label)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "label"), FIRST_OF_FAMILIES)
def test_declared_bytes_are_those_of_the_program_for_bfloat16(name, label):
    """Sums travel in float32, what is only passed on in two bytes."""
    check_bytes(name, label, dtype=jnp.bfloat16)


@ONE_EACH
def test_the_bytes_of_all_steps_are_known_after_a_period(name, label):
    """A run records them at every step, and tracing a function again would take longer than many steps."""
    case = cases.case(name, label)
    algorithm, params = case.make(8), cases.start(parts=case.parts)
    sent = [bytes_sent(algorithm, params, t, workers=8) for t in range(24)]
    with traces() as traced:
        assert [bytes_sent(algorithm, params, t, workers=8) for t in range(24)] == sent
    assert not traced


def check_bytes(name, label, *, dtype=None):
    data, case = problem(8), cases.case(name, label)
    algorithm = case.make(8)
    params = cases.start(dtype=dtype, parts=case.parts)
    trainer = shared_trainer(name, label, workers=8, devices=8)
    given = batch(data, 0, np.float32)
    laws.declared_bytes(trainer, params, given, steps=24, branches=case.branches)
    assert any(bytes_sent(algorithm, params, t, workers=8) for t in range(24))


@by_default([case for case in FIRST if case not in WITH_A_CLOCK[1:]], cases.ALL)
def test_a_worker_waits_at_the_steps_at_which_something_is_sent(name, label):
    case = cases.case(name, label)
    algorithm, params = case.make(8), cases.start(parts=case.parts)
    if (
        algorithm.synchronization is None
    ):  # it has a clock of its own, and reports simulated seconds itself
        trainer = shared_trainer(name, label, workers=8, devices=8)
        given = batch(problem(8), 0, np.float32)
        _, metrics = jax.eval_shape(trainer.compiled, trainer.init(params), given)
        assert metrics["simulated_seconds"].shape == ()
        return
    for t in range(24):
        meets = algorithm.synchronization.exchange(t, 8) is not None
        assert meets == (bytes_sent(algorithm, params, t, workers=8) > 0)


def check_same_path(algorithms, *, workers, steps=20):
    data = problem(workers)
    first, *others = (
        trajectory(algorithm, data, devices=2, steps=steps)[1] for algorithm in algorithms
    )
    for other in others:
        np.testing.assert_allclose(other, first, rtol=0, atol=1e-10)


COMPLETE, ALONE = jd.topology.complete(6), jd.topology.ring(1)
LIKE_ALL_REDUCE = {
    "gossip": lambda optimizer: jd.gossip(optimizer, COMPLETE),
    "gossip, combine first": lambda optimizer: jd.gossip(
        optimizer, COMPLETE, order="combine_then_adapt"
    ),
    "push_sum": lambda optimizer: jd.push_sum(optimizer, COMPLETE),
    "gradient_tracking": lambda optimizer: jd.gradient_tracking(optimizer, COMPLETE),
    "d2": lambda optimizer: jd.d2(optimizer, COMPLETE),
    "local_sgd": lambda optimizer: jd.local_sgd(optimizer, period=1),
    "local_sgd before its start": lambda optimizer: jd.local_sgd(optimizer, period=5, start=100),
    "diloco": lambda optimizer: jd.diloco(optimizer, optax.sgd(1.0), period=1),
    "streaming_diloco": lambda optimizer: jd.streaming_diloco(
        optimizer, optax.sgd(1.0), period=1, fragments=1
    ),
    "federated": lambda optimizer: jd.federated(optimizer, local_steps=1),
    "slow_momentum": lambda optimizer: jd.slow_momentum(
        optimizer, period=1, learning_rate=0.1, slow_momentum=0.0
    ),
    "block_momentum": lambda optimizer: jd.block_momentum(optimizer, period=1, momentum=0.0),
}
OF_ONE_WORKER = {
    "all_reduce": jd.all_reduce,
    "gossip": lambda optimizer: jd.gossip(optimizer, ALONE),
    "gossip, overlapped": lambda optimizer: jd.gossip(
        optimizer, jd.topology.one_peer_exponential(1), order="combine_while_adapt"
    ),
    "push_sum": lambda optimizer: jd.push_sum(optimizer, jd.topology.exponential(1)),
    "push_sum, delayed": lambda optimizer: jd.push_sum(optimizer, ALONE, delay=2),
    "gradient_tracking": lambda optimizer: jd.gradient_tracking(optimizer, ALONE),
    "gradient_tracking, overlapped": lambda optimizer: jd.gradient_tracking(
        optimizer, ALONE, order="combine_while_adapt"
    ),
    "exact_diffusion": lambda optimizer: jd.exact_diffusion(optimizer, ALONE),
    "d2": lambda optimizer: jd.d2(optimizer, ALONE),
    "extra": lambda optimizer: jd.extra(optimizer, ALONE),
    "local_sgd": lambda optimizer: jd.local_sgd(optimizer, period=3),
    "diloco": lambda optimizer: jd.diloco(optimizer, optax.sgd(1.0), period=1),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LIKE_ALL_REDUCE)
def test_methods_that_reduce_to_all_reduce_with_full_communication_equal_it(x64, name):
    optimizer = optax.sgd(0.1)
    check_same_path((jd.all_reduce(optimizer), LIKE_ALL_REDUCE[name](optimizer)), workers=6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "optimizer", [optax.sgd(0.1, momentum=0.9), optax.adam(0.05)], ids=["sgd", "adam"]
)
@pytest.mark.parametrize("name", OF_ONE_WORKER)
def test_one_worker_is_its_inner_optimizer(x64, standard_promotion, optimizer, name):
    data = problem(1)
    x, inner = jnp.ones(5), optimizer.init(jnp.ones(5))
    alone = [x]
    for t in range(20):
        examples = jax.tree.map(lambda a: jnp.asarray(a[0]), data.arrays(t))
        grads = jax.grad(lambda x, examples=examples: cases.loss(x, examples, None)[0])(x)
        updates, inner = optimizer.update(grads, inner, x)
        x = optax.apply_updates(x, updates)
        alone.append(x)
    points = trajectory(OF_ONE_WORKER[name](optimizer), data, devices=1, steps=20)[0]
    np.testing.assert_allclose(points[:, 0], np.stack(alone), rtol=0, atol=1e-10)


@pytest.mark.slow
def test_the_workers_mean_follows_the_mean_update(x64):
    data = problem(6)
    for order in ("adapt_then_combine", "combine_while_adapt"):
        algorithm = jd.gossip(optax.sgd(0.1), jd.topology.ring(6), order=order)
        points, readouts, _ = trajectory(algorithm, data, devices=2, steps=10)
        for t in range(10):
            moved = readouts[t] - 0.1 * data.gradient(t, points[t]).mean(0)
            np.testing.assert_allclose(readouts[t + 1], moved, atol=1e-12)


@pytest.mark.slow
def test_local_sgd_can_average_its_optimizer_state(x64):
    data, optimizer = problem(6), optax.sgd(0.1, momentum=0.9)
    averaged = jd.local_sgd(optimizer, period=1, memory="averaged")
    check_same_path((averaged, jd.all_reduce(optimizer)), workers=6)
    kept = trajectory(jd.local_sgd(optimizer, period=4), data, devices=2, steps=9)[1]
    other = trajectory(
        jd.local_sgd(optimizer, period=4, memory="averaged"), data, devices=2, steps=9
    )[1]
    assert np.abs(kept - other).max() > 1e-3


OPTIMIZERS = {
    "adam": optax.adam(0.05),
    "lion": optax.lion(0.05),
    "adamw": optax.adamw(optax.cosine_decay_schedule(0.1, 20)),
    "clip": optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(0.1)),
    "finite": optax.apply_if_finite(optax.sgd(0.1), 3),
    "dog": optax.contrib.dog(1.0),
    "plateau": optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau(0.5, 1)),
    "multi": optax.MultiSteps(optax.sgd(0.1), 2),
    "adafactor": optax.adafactor(0.05),
    "inject": optax.inject_hyperparams(optax.sgd)(learning_rate=0.1),
    "lbfgs": optax.lbfgs(0.1, linesearch=None),
}
AROUND = {
    "all_reduce": jd.all_reduce,
    "gossip": lambda optimizer: jd.gossip(optimizer, jd.topology.ring(4)),
    "push_sum": lambda optimizer: jd.push_sum(optimizer, jd.topology.exponential(4)),
    "gradient_tracking": lambda optimizer: jd.gradient_tracking(optimizer, jd.topology.ring(4)),
    "diloco": lambda optimizer: jd.diloco(optimizer, optax.sgd(0.7), period=2),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "around"),
    [
        # Every optimizer in one method, and every method around one optimizer.
        (optimizer, around)
        for optimizer in OPTIMIZERS
        for around in AROUND
        if around == "gossip" or optimizer == "adam"
    ],
)
def test_any_optax_optimizer_runs_inside_alike_with_workers_vectorized_or_on_separate_devices(
    x64, standard_promotion, optimizer, around
):
    data, algorithm = problem(4), AROUND[around](OPTIMIZERS[optimizer])
    ends = [trajectory(algorithm, data, devices=d, steps=4)[1] for d in (1, 4)]
    np.testing.assert_allclose(ends[0], ends[1], rtol=0, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("devices", [1, 4])
def test_a_line_search_over_all_workers_reaches_the_minimum(x64, standard_promotion, devices):
    data = references.quadratic(4, 5, seed=3)
    readouts = trajectory(jd.all_reduce(optax.lbfgs()), data, devices=devices, steps=15)[1]
    np.testing.assert_allclose(readouts[-1], data.minimiser, atol=1e-7)


@pytest.mark.slow
def test_added_noise_differs_between_workers(standard_promotion):
    optimizer = optax.chain(optax.add_noise(1.0, 0.0, key=0), optax.sgd(0.1))
    for devices in (1, 4):
        trainer = jd.execute(
            jd.local_sgd(optimizer, period=100), cases.loss, workers=4, mesh=mesh_of(devices)
        )
        state = trainer.init(jnp.zeros(5))
        zeros = {"A": np.zeros((4, 5, 5), np.float32), "b": np.zeros((4, 5), np.float32)}
        state, _ = trainer.step(state, zeros)
        assert len(np.unique(np.asarray(trainer.gradient_at(state))[:, 0])) == 4
