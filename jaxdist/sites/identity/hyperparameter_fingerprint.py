"""Fingerprints the hyperparameters and formulas of the optimizers, so that sites can compare them."""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.algorithms.base import State
from jaxdist.execution import program
from jaxdist.execution.sharding import state_sharding
from jaxdist.execution.step import Execution
from jaxdist.execution.trainer import Trainer
from jaxdist.jaxprs import digests
from jaxdist.jaxprs.traversal import constants_in
from jaxdist.sites.exchange import optimizer_keys
from jaxdist.sites.exchange.outer_programs import OuterPrograms, outer_programs

OUTER = "outer optimizer"


def optimizer_constants(trainer: Trainer, programs: OuterPrograms, state: State) -> list[float]:
    """The sorted constants in the jaxprs of the inner and outer optimizers, independent of the devices.

    Args:
      trainer: its algorithm must have an `outer_step`.
      programs: the jitted parts of the outer step.
      state: a state of the trainer, or its shapes.
    """
    over_workers = program.mapping(trainer.spec, trainer.mesh)
    mean = jax.eval_shape(programs.message, state)[0].mean
    agreed = jax.eval_shape(programs.agreed, state)
    traced = (
        *_local_jaxprs(
            trainer, over_workers, jax.eval_shape(trainer.programs.readout, state), state
        ),
        jax.make_jaxpr(programs.follow, static_argnums=2)(agreed, mean, 1.0),
    )
    numbers = (x for x in constants_in(*traced) if np.ndim(x) == 0)
    floats = (x for x in numbers if jnp.issubdtype(jnp.result_type(x), jnp.floating))
    # Some optimizers use NaN as a placeholder, and NaN would be unequal to itself.
    return sorted({float(f"{float(x):.6g}") for x in floats if not math.isnan(x)})


def formula_digests(trainer: Trainer, state: State) -> dict[str, str]:
    """Digests of what each optimizer computes.

    Unlike the sorted constants, they notice swapped hyperparameters.

    They are traced for one device and the first site, so that they are the same at every site.
    """
    over_workers = _on_one_device(trainer, trainer.workers)

    given = jax.eval_shape(trainer.programs.readout, state), state
    params, shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), given)
    try:
        init, update = _local_jaxprs(trainer, over_workers, params, shapes)
    except NotImplementedError:  # Some operations cannot be mapped over the workers of one device.
        return {}
    # Earlier releases included the keys in the digest of the initial state.
    without = " apart from its keys" * any(optimizer_keys.are_keys(trainer, state))
    traced = {"local optimizer": update, f"initial state{without}": init}
    return {name: digests.of_program(x) for name, x in traced.items()} | outer_digest(
        trainer, state
    )


def outer_digest(trainer: Trainer, state: State) -> dict[str, str]:
    """The digest of the outer step alone, which depends neither on the local optimizer nor on the workers."""
    outer, programs = trainer.algorithm.outer_step, outer_programs(trainer)
    assert outer is not None, "the caller has checked it"
    given = jax.eval_shape(programs.message, state)[0].mean, jax.eval_shape(programs.agreed, state)
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), given)
    step = _on_one_device(trainer, 1)(outer.step, (None, None), None)
    return {OUTER: digests.of_program(jax.make_jaxpr(step)(*shapes))}


def _on_one_device(trainer: Trainer, workers: int) -> Callable[..., Any]:
    spec = trainer.spec._replace(first=0, workers=workers, execution=Execution())
    return program.mapping(spec, state_sharding.default_mesh(workers, jax.devices()[:1]))


def _local_jaxprs(
    trainer: Trainer, over_workers: Callable[..., Any], params: Any, state: State
) -> tuple[Any, Any]:
    """Traces the algorithm's `init` and one local step, and returns both jaxprs."""
    algorithm, outer, rooms = trainer.algorithm, trainer.algorithm.outer_step, program.STATE_AXES
    assert outer is not None, "the experiment has checked it"

    are_keys = optimizer_keys.are_keys(trainer, state)

    def init(params: Any) -> State:
        # Each site may have a seed of its own, which a digest would give away.
        pairs = zip(jax.tree.leaves((new := algorithm.init(params)).local), are_keys, strict=True)
        return new._replace(local=[x for x, is_key in pairs if not is_key])

    def update(state: State) -> State:
        grads = jax.tree.map(jnp.zeros_like, algorithm.gradient_at(state))
        nothing = jnp.float32(0)
        return outer.update(
            grads, state, key=jax.random.key(0), value=nothing, objective=lambda params: nothing
        )

    return (
        jax.make_jaxpr(over_workers(init, (None,), rooms))(params),
        jax.make_jaxpr(over_workers(update, (rooms,), rooms))(state),
    )
