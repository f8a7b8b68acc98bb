"""Steps that do not communicate execute no collective: in the program as XLA compiles it.

The means of what workers report (loss, and how many of them are active) are one all-reduce a step, or
one for all steps of a scan. With `metrics="workers"` they are not taken, and a silent step is silent.
"""

import itertools

import cases
import jax
import numpy as np
import optax
import pytest
from catalogue.local_updates import ENTRIES
from support import compiled_steps
from trajectories import batch, problem

import jaxdist as jd
from jaxdist.algorithms.base import bytes_sent

LOCAL = cases.by_default(
    [("local_sgd", "period 3"), ("diloco", "nesterov")],
    [(name, next(iter(cases.CASES[name]))) for name in ENTRIES],
)


def reported(algorithm):
    return 4 if algorithm.active is None else 8


def check(program, case, algorithm, *, always, steps=24):
    """Every branch that communicates is taken exactly when `sends` says so, and sends no less."""
    params = cases.start(parts=case.parts)
    assert program.always == always, "a collective was moved out of its conditional"
    taken = [[int(branch.split()[1]) for branch in case.branches(t)] for t in range(steps)]
    assert len(taken[0]) == len(program.conditionals), "a conditional became something else"
    # XLA may change the order of conditionals that do not depend on each other.
    sent = [
        [sum(branches[k] for branches, k in zip(order, ks, strict=True)) for ks in taken]
        for order in itertools.permutations(program.conditionals)
    ]
    assert [bytes_sent(algorithm, params, t, workers=8) for t in range(steps)] in sent
    quiet = [t for t in range(steps) if bytes_sent(algorithm, params, t, workers=8) == 0]
    assert quiet or case.parts, "there is no silent step to look at"


@LOCAL
@pytest.mark.parametrize("metrics", [pytest.param("mean", marks=pytest.mark.slow), "workers"])
def test_a_silent_step_executes_no_collective(name, label, metrics):
    data, case = problem(8), cases.case(name, label)
    algorithm = case.make(8)
    trainer = jd.execute(algorithm, cases.loss, workers=8, metrics=metrics)
    state = trainer.init(cases.start(parts=case.parts))
    compiled = trainer.compiled.lower(state, batch(data, 0, np.float32)).compile()
    always = reported(algorithm) if metrics == "mean" else 0
    check(compiled_steps.read(compiled.as_text()), case, algorithm, always=always)


@pytest.mark.parametrize("name", cases.sample(ENTRIES, ["diloco"]))
def test_a_scan_of_a_whole_round_keeps_the_conditionals_and_reports_once(name):
    case = next(iter(cases.CASES[name].values()))
    data, algorithm = problem(8), case.make(8)
    trainer = jd.execute(algorithm, cases.loss, workers=8)
    state = trainer.init(cases.start(parts=case.parts))
    batches = jax.tree.map(lambda *x: np.stack(x), *(batch(data, t, np.float32) for t in range(12)))
    text = jax.jit(trainer.steps).lower(state, batches).compile().as_text()
    # A loop counts as one trip: what is sent inside would be a twelfth of this.
    check(compiled_steps.read(text), case, algorithm, always=12 * reported(algorithm))


def test_the_check_can_fail():
    data, case = problem(8), cases.case("local_sgd", "period 3")
    trainer = jd.execute(jd.all_reduce(optax.sgd(0.1)), cases.loss, workers=8)
    compiled = trainer.compiled.lower(trainer.init(cases.start()), batch(data, 0, np.float32))
    with pytest.raises(AssertionError, match="moved out"):
        check(compiled_steps.read(compiled.compile().as_text()), case, case.make(8), always=4)
