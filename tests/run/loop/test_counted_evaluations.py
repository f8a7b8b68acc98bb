"""Early stopping, plateaus and halving count the evaluations that a plain loop would."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from cases import sample
from flax import nnx
from support.second_runs import killed_at_first_save
from trajectories import read_global_model

import jaxdist as jd
from jaxdist.run.identity.options import as_config
from jaxdist.run.loop.counted_evaluations import COUNTED, EvaluationCounter
from jaxdist.run.sweeps import halving, sweep

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

# The workers pull the weight from 0 to their mean of 1, past the optimum of the validation.
TARGETS = np.float32([0.75, 1.25])
OPTIMUM = 0.4
RATE = 0.02
EVERY = 2
STEPS = 120

ALGORITHMS = {
    "diloco": lambda inner: jd.diloco(inner, optax.sgd(1.0), period=9),
    "all_reduce": jd.all_reduce,
    "accumulating": lambda inner: jd.all_reduce(
        optax.MultiSteps(inner, 5).gradient_transformation()
    ),
    "local_sgd": lambda inner: jd.local_sgd(inner, period=7),
    "federated": lambda inner: jd.federated(inner, local_steps=7, schedule="round"),
    "gossip": lambda inner: jd.gossip(inner, jd.topology.ring(2)),
    "downpour": lambda inner: jd.downpour(inner, clock=jd.clock.constant(2)),
    "sign_majority": jd.sign_majority,
}


def make_experiment(algorithm, steps=STEPS, **fields):
    valid = jd.tasks.evaluation.mean(
        lambda w, x: {"loss": (w - x) ** 2}, np.full(2, OPTIMUM, np.float32), better="lower"
    )
    task = jd.tasks.Task(
        init=lambda key: np.zeros((), np.float32),
        loss_fn=lambda w, x: ((w - x) ** 2).mean(),
        stream=jd.data.Stream(TARGETS, [[0], [1]], batch_size=1, seed=0),
        evaluations={"valid": valid},
    )
    steering = {
        "plateau": jd.Plateau(patience=2, factor=0.5),
        "stop": jd.early_stopping(patience=5),
    }
    return jd.Experiment(
        algorithm=algorithm,
        task=task,
        steps=steps,
        workers=2,
        evaluate_every=EVERY,
        keep=jd.checkpoint.Keep(best="valid/loss"),
        writers=(),
        **steering | fields,
    )


def make_optimizer():
    return optax.inject_hyperparams(optax.sgd)(RATE)


def halve_rate(state):
    def halve(path, x):
        return x / 2 if "learning_rate" in jax.tree_util.keystr(path) else x

    return jax.tree.map_with_path(halve, state)


def train_plain_loop(algorithm):
    """The last step and the last weight of a loop that ignores an evaluation of an unchanged weight."""
    trainer = jd.execute(algorithm, lambda w, x: ((w - x) ** 2).mean(), workers=2)
    state = trainer.init(np.zeros((), np.float32))
    counted_weight, best, stalled = 0.0, np.inf, 0
    for step in range(1, STEPS + 1):
        state, _ = trainer.step(state, TARGETS[:, None])
        weight = float(read_global_model(trainer, state))
        if step % EVERY or weight == counted_weight:
            continue
        counted_weight = weight
        loss = (weight - OPTIMUM) ** 2
        best, stalled = (loss, 0) if loss < best else (best, stalled + 1)
        if stalled == 5:
            return step, weight
        if stalled in (2, 4):
            state = halve_rate(state)
    raise AssertionError("the loop should stop early")


@pytest.mark.medium
@pytest.mark.filterwarnings(
    "ignore:the last .* steps", "ignore:steps .* have left the model as it was"
)
@pytest.mark.parametrize("name", sample(ALGORITHMS))
def test_a_run_stops_where_a_plain_loop_does_also_if_it_is_killed_and_extended(name, tmp_path):
    def train(folder, steps=STEPS):
        experiment = make_experiment(ALGORITHMS[name](make_optimizer()), steps)
        return jd.train(experiment, tmp_path / folder, verbose=False)

    last_step, weight = train_plain_loop(ALGORITHMS[name](make_optimizer()))
    whole = train("whole")
    assert (whole.step, whole.model) == (last_step, pytest.approx(weight, rel=1e-6))

    with killed_at_first_save():
        train("pieces", last_step - 5 | 1)
    for odd_length in (last_step - 5 | 1, last_step - 3 | 1):
        assert train("pieces", odd_length).step == odd_length
    pieces = train("pieces")
    assert (pieces.step, pieces.model) == (whole.step, whole.model)


def test_a_round_keeps_the_rate_of_a_plateau(tmp_path):
    algorithm = jd.federated(make_optimizer(), local_steps=EVERY, schedule="round")
    weight, rate, best, stalled = 0.0, RATE, np.inf, 0
    for _ in range(15):
        weight = 1 - (1 - weight) * (1 - 2 * rate) ** EVERY
        loss = (weight - OPTIMUM) ** 2
        best, stalled = (loss, 0) if loss < best else (best, stalled + 1)
        if stalled == 2:
            rate, stalled = rate / 2, 0
    assert rate < RATE / 4
    outcome = jd.train(make_experiment(algorithm, 15 * EVERY, stop=None), tmp_path, verbose=False)
    assert outcome.model == pytest.approx(weight, rel=1e-5)


def test_statistics_use_up_no_patience_while_gradients_are_accumulated(tmp_path):
    class Model(nnx.Module):
        def __init__(self):
            self.weight = nnx.Param(jnp.zeros(()))
            self.count = nnx.BatchStat(jnp.zeros(()))

    def loss_fn(model, x):
        model.count[...] += 1
        return ((model.weight[...] - x) ** 2).mean()

    def measure(model, x):
        return {"loss": (model.weight[...] - x) ** 2}

    valid = jd.tasks.evaluation.mean(measure, np.ones(2, np.float32), better="lower")
    algorithm = jd.all_reduce(optax.MultiSteps(optax.sgd(RATE), 20).gradient_transformation())
    experiment = make_experiment(algorithm, 60, plateau=None)
    task = experiment.task._replace(
        init=lambda key: Model(), loss_fn=loss_fn, evaluations={"valid": valid}
    )
    outcome = jd.train(dataclasses.replace(experiment, task=task), tmp_path, verbose=False)
    assert (outcome.step, outcome.model.count[...]) == (60, 60)


def test_an_average_counts_once_for_each_update_of_accumulated_gradients(tmp_path):
    counted_steps = []

    def note_steps(records, better):
        counted_steps[:] = [record["step"] for record in records]
        return False

    optimizer = optax.MultiSteps(optax.sgd(RATE), 7).gradient_transformation()
    algorithm = jd.averaged(jd.all_reduce(optimizer), decay=0.9, decay_steps=7)
    jd.train(make_experiment(algorithm, 30, plateau=None, stop=note_steps), tmp_path, verbose=False)
    assert counted_steps == [8, 14, 22, 28]


def test_a_model_that_no_longer_moves_stops_early(tmp_path):
    rate = optax.piecewise_constant_schedule(RATE, {6: 0.0})
    experiment = make_experiment(jd.all_reduce(optax.sgd(rate)), plateau=None)
    outcome = jd.train(experiment, tmp_path, verbose=False)
    # The evaluations of steps 8 and 10 wait for a change, and the next five count.
    assert outcome.step == 20


@pytest.mark.slow
def test_halving_waits_for_the_first_outer_step(tmp_path):
    rates = [0.0005, 0.001, 0.002, 0.004]
    algorithms = [jd.diloco(optax.sgd(rate), optax.sgd(1.0), period=20) for rate in rates]
    configs = [as_config(make_experiment(x, 40, stop=None, plateau=None)) for x in algorithms]
    runs = sweep.members([f"rate={','.join(map(str, rates))}"], seeds=0)
    ends = halving.train_all(configs, tmp_path, runs, one_by_one=False, log=print)
    assert list(ends) == [f"rate={rate}" for rate in reversed(rates)]


def test_a_stretch_of_evaluations_that_have_not_counted_includes_both_of_its_ends():
    counter = EvaluationCounter(None, {COUNTED: {"test": {"skipped": [[4, 8]]}}})
    records = [{"step": step, "test/loss": 1.0} for step in (2, 4, 6, 8, 10)]
    assert [x["step"] for x in records if counter.select(x)] == [2, 10]
