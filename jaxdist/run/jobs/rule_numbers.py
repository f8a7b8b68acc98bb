"""The numbers in the optimizers of a method, such as learning rates, to compare those of several jobs."""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.algorithms.base import State
from jaxdist.execution import program
from jaxdist.execution.same_function import constants_in
from jaxdist.execution.trainer import Trainer
from jaxdist.run.jobs.outer_programs import OuterPrograms


def rule_numbers(trainer: Trainer, programs: OuterPrograms, state: State) -> list[float]:
    """All numbers in the programs of the local and the outer rule, sorted, on any number of devices.

    Args:
      trainer: of a method with an `outer_step`.
      programs: of its outer steps.
      state: of the trainer, or its shapes.
    """
    outer = trainer.algorithm.outer_step
    assert outer is not None, "the programs need it"
    over_workers, rooms = program.mapping(trainer.spec, trainer.mesh), program.ROOMS

    def init(params: Any) -> State:
        return trainer.algorithm.init(params)

    def update(state: State) -> State:
        grads = jax.tree.map(jnp.zeros_like, trainer.algorithm.gradient_at(state))
        nothing = jnp.float32(0)
        return outer.update(
            grads, state, key=jax.random.key(0), value=nothing, objective=lambda params: nothing
        )

    params = jax.eval_shape(trainer.programs.readout, state)
    mean = jax.eval_shape(programs.message, state)[0].mean
    agreed = jax.eval_shape(programs.agreed, state)
    traced = (
        jax.make_jaxpr(over_workers(init, (None,), rooms))(params),
        jax.make_jaxpr(over_workers(update, (rooms,), rooms))(state),
        jax.make_jaxpr(programs.follow, static_argnums=2)(agreed, mean, 1.0),
    )
    numbers = (x for x in constants_in(traced) if np.ndim(x) == 0)
    floats = (x for x in numbers if jnp.issubdtype(jnp.result_type(x), jnp.floating))
    # NaN, which some optimizers have as a placeholder, is unequal to itself.
    return sorted({float(f"{float(x):.6g}") for x in floats if not math.isnan(x)})
