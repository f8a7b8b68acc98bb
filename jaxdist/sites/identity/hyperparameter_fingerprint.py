"""Fingerprints the hyperparameters and formulas of the optimizers, so that sites can compare them."""

import dataclasses
import math

import jax
import jax.numpy as jnp
import numpy as np

from jaxdist.algorithms.base import State
from jaxdist.algorithms.features.loss_scale import with_loss_scale
from jaxdist.execution import program
from jaxdist.execution.options import Execution
from jaxdist.execution.sharding import state_sharding
from jaxdist.execution.trainer import Trainer
from jaxdist.jaxprs import Jaxpr, digests
from jaxdist.jaxprs.traversal import walk_constants
from jaxdist.sites.exchange import optimizer_keys
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.type_aliases import Params, PyTree

OUTER = "outer optimizer"


def find_optimizer_constants(trainer: Trainer, state: State) -> list[float]:
    """The sorted constants in the jaxprs of the inner and outer optimizers, independent of the devices.

    Args:
      trainer: its algorithm must have an `outer_step`.
      state: a state of the trainer, or its shapes.
    """
    state = with_loss_scale(state, None)
    workers = SiteWorkers.from_trainer(trainer)
    programs = OuterPrograms(workers)
    mean = programs.trace_message(state).mean
    agreed = jax.eval_shape(programs.read_agreed, state)
    params = jax.eval_shape(trainer.programs.readout, state)
    are_keys = optimizer_keys.mark_keys(workers, state)
    init, update = _trace_local_optimizer(workers, params, state, are_keys)
    outer_step = jax.make_jaxpr(programs.replay, static_argnums=2)(agreed, mean, 1.0)

    numbers = (x for x in walk_constants(init, update, outer_step) if np.ndim(x) == 0)
    floats = (x for x in numbers if jnp.issubdtype(jnp.result_type(x), jnp.floating))
    # Some optimizers use NaN as a placeholder, and NaN would be unequal to itself.
    return sorted({float(f"{float(x):.6g}") for x in floats if not math.isnan(x)})


def digest_formulas(trainer: Trainer, state: State, *, merged: int = 1) -> dict[str, str]:
    """Digests of what each optimizer computes.

    Unlike the sorted constants, they notice swapped hyperparameters.

    They are traced for one device and the first site, so that they are the same at every site. For the
    same reason, a worker that stands for `merged` workers of the other sites is traced as that many.
    """
    state = with_loss_scale(state, None)
    workers = SiteWorkers.from_trainer(trainer)
    are_keys = optimizer_keys.mark_keys(workers, state)
    params = _drop_shardings(jax.eval_shape(trainer.programs.readout, state))
    count = trainer.workers * merged
    on_one_device = _move_to_one_device(workers, count)
    local = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((count, *x.shape[1:]), x.dtype), state.local
    )
    shapes = _drop_shardings(state)._replace(local=local)
    try:
        init, update = _trace_local_optimizer(on_one_device, params, shapes, are_keys)
    except NotImplementedError:  # Some operations cannot be mapped over the workers of one device.
        return {}

    # Earlier releases included the keys in the digest of the initial state.
    init_name = "initial state apart from its keys" if any(are_keys) else "initial state"
    return {
        "local optimizer": digests.digest_program(update),
        init_name: digests.digest_program(init),
        **digest_outer_step(workers, state),
    }


def digest_outer_step(workers: SiteWorkers, state: State) -> dict[str, str]:
    """The digest of the outer step alone, which depends neither on the local optimizer nor on the workers."""
    programs = OuterPrograms(workers)
    mean = _drop_shardings(programs.trace_message(state).mean)
    agreed = _drop_shardings(jax.eval_shape(programs.read_agreed, state))
    step = _move_to_one_device(workers, 1).map(workers.outer_step.step, (None, None), None)
    return {OUTER: digests.digest_program(jax.make_jaxpr(step)(mean, agreed))}


def _drop_shardings(tree: PyTree) -> PyTree:
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), tree)


def _move_to_one_device(workers: SiteWorkers, count: int) -> SiteWorkers:
    mesh = state_sharding.default_mesh(count, jax.devices()[:1])
    return dataclasses.replace(workers, mesh=mesh, workers=count, first=0, execution=Execution())


def _trace_local_optimizer(
    workers: SiteWorkers, params: Params, state: State, are_keys: list[bool]
) -> tuple[Jaxpr, Jaxpr]:
    """Traces the algorithm's `init` and one local step, and returns both jaxprs."""
    algorithm = workers.algorithm

    def init(params: Params) -> State:
        state = algorithm.init(params)
        # Each site may have a seed of its own, which a digest would give away.
        pairs = zip(jax.tree.leaves(state.local), are_keys, strict=True)
        return state._replace(local=[x for x, is_key in pairs if not is_key])

    def update(state: State) -> State:
        grads = jax.tree.map(jnp.zeros_like, algorithm.gradient_at(state))
        zero = jnp.float32(0)
        return workers.outer_step.update(
            grads, state, key=jax.random.key(0), value=zero, objective=lambda params: zero
        )

    axes = program.STATE_AXES
    init_jaxpr = jax.make_jaxpr(workers.map(init, (None,), axes))(params)
    update_jaxpr = jax.make_jaxpr(workers.map(update, (axes,), axes))(state)
    return init_jaxpr, update_jaxpr
