"""Gives the EMA of `jd.averaged` the values that another training has reached."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from jaxdist.adapter.optimizer_names import pair_averages
from jaxdist.adapter.split_model import list_entries, replace_arrays
from jaxdist.algorithms.base import State
from jaxdist.algorithms.features import personal
from jaxdist.algorithms.features.ema import Averaged
from jaxdist.algorithms.features.partition import SharedEntries, named_floats
from jaxdist.errors import Refused
from jaxdist.execution import program
from jaxdist.execution.sharding.placement import put_global
from jaxdist.execution.step_spec import StepSpec
from jaxdist.type_aliases import PyTree
from jaxdist.worker.precision import upcast


def write_ema(
    spec: StepSpec, mesh: Mesh, programs: program.Programs, state: State, ema: PyTree
) -> State:
    """A first state with this EMA; see `Trainer.init`."""
    if spec.algorithm.features.decay is None:
        raise Refused(
            f"ema= was given, and {spec.algorithm.name} keeps no average of the weights; write "
            "jd.averaged(algorithm, decay=0.999), with the decay of that training"
        )
    shapes = jax.eval_shape(programs.restart_at, state)
    shardings = list_entries(program.param_shardings(spec, mesh, shapes, spec.axes.layouts))
    placed = {
        i: put_global(x if isinstance(x, jax.Array) else np.asarray(x), shardings[i][1])
        for i, x in pair_averages(ema, shapes).items()
    }
    old = jax.tree.leaves(_get_averages(state))

    def compute(state: State, placed: dict[int, jax.Array]) -> list[jax.Array]:
        # Each EMA starts at its model, so a state that begins from the averages has them in its own form.
        model = programs.restart_at(state)
        arrays = [
            upcast(placed[i]) if i in placed else x for i, (_, x) in enumerate(list_entries(model))
        ]
        other = programs.start((), replace_arrays(model, arrays))
        new = jax.tree.leaves(_derive_averages(state, other))
        return [x.astype(like.dtype) for x, like in zip(new, old, strict=True)]

    new = jax.jit(compute, out_shardings=[x.sharding for x in old])(state, placed)
    replacements = dict(zip(map(id, old), jax.block_until_ready(new), strict=True))
    return jax.tree.map(lambda x: replacements.get(id(x), x), state)


def _get_averages(state: State) -> tuple[Any, Any, Any]:
    """The parts of a state that hold the EMA of the common, the mutable and the personal arrays."""
    nodes = jax.tree.leaves(state, is_leaf=lambda x: isinstance(x, Averaged))
    common = [(x.average, x.gap) for x in nodes if isinstance(x, Averaged)]
    mutable = [part.lags for part in _list_mutable_parts(state)]
    part = personal.find_part(state)
    return common, mutable, None if part is None else part.personal_lags


def _derive_averages(state: State, other: State) -> tuple[Any, Any, Any]:
    """`_get_averages` for a state whose EMA is the model of another first state."""
    common, _, _ = _get_averages(other)
    mutable = []
    for own, averaged in zip(_list_mutable_parts(state), _list_mutable_parts(other), strict=True):
        floats = [named_floats(state.shared.layout, x.mutable) for x in (averaged, own)]
        mutable.append(_subtract(*floats))

    part = personal.find_part(state)
    averaged_part = personal.find_part(other)
    if part is None or averaged_part is None:
        return common, mutable, None
    _, _, lags = _get_averages(state)
    steps = None if lags.step is None else jnp.full_like(lags.step, state.step)
    return common, mutable, personal.Lags(_subtract(averaged_part.personal, part.personal), steps)


def _list_mutable_parts(state: State) -> list[Any]:
    return [state.shared, state.local] if isinstance(state.shared, SharedEntries) else []


def _subtract(averages: PyTree, arrays: PyTree) -> PyTree:
    """The lags of some arrays. That of an infinite constant is zero."""
    return jax.tree.map(lambda a, x: jnp.where(a == x, 0, a - x), upcast(averages), upcast(arrays))
