"""The steps of all methods can be mapped over runs with other seeds, and equal the steps of each run."""

import cases
import jax
import numpy as np
import pytest
from cases import FIRST, by_default

import jaxdist as jd
from jaxdist.execution.sharding import state_sharding
from jaxdist.run.sweeps import hoisted_constants, run_axis

WORKERS, SEEDS, STEPS = 4, (0, 7), 3


@pytest.mark.medium
@by_default(FIRST[:1], FIRST)
def test_two_seeds_in_one_program_equal_each_by_itself(name, label, standard_promotion):
    case = cases.case(name, label)
    mesh = state_sharding.default_mesh(WORKERS, jax.devices()[:1])
    trainers = [
        jd.execute(
            case.make(WORKERS), cases.loss, workers=WORKERS, seed=seed, mesh=mesh, metrics="workers"
        )
        for seed in SEEDS
    ]
    draw = np.random.default_rng(0)
    batch = {
        "A": np.stack([np.eye(5, dtype=np.float32)] * WORKERS),
        "b": draw.normal(size=(WORKERS, 5)).astype(np.float32),
    }
    states = [trainer.init(cases.start(parts=case.parts)) for trainer in trainers]
    traced = [
        hoisted_constants.trace(trainer.compiled, state, batch)
        for trainer, state in zip(trainers, states, strict=True)
    ]
    step, constants = hoisted_constants.merge_traced(traced)
    devices = run_axis.mesh_of(len(SEEDS))
    constants, state = run_axis.put(constants, devices), run_axis.stacked(states, devices)
    _, steps = run_axis.programs(step)
    batches = jax.tree.map(lambda x: np.broadcast_to(x, (len(SEEDS), STEPS, *x.shape)), batch)
    state, _ = steps(constants, state, run_axis.put(batches, devices))
    structures = [*map(jax.tree.structure, states)]
    for row, (trainer, alone) in enumerate(zip(trainers, states, strict=True)):
        for _ in range(STEPS):
            alone, _ = trainer.step(alone, batch)
        mine = trainer.gradient_at(run_axis.state_of(structures, state, row))
        np.testing.assert_allclose(
            cases.flat(mine), cases.flat(trainer.gradient_at(alone)), rtol=1e-5, atol=1e-6
        )
