"""Moves the model of a user's loop into the state of one worker for an exchange, and back."""

from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.sharding import NamedSharding, PartitionSpec

from jaxdist.adapter.leaves import format_path, is_module, to_name
from jaxdist.adapter.split_model import SplitModel
from jaxdist.adapter.structure import Flat, Role, flatten
from jaxdist.adapter.views import make_view
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.features import partition
from jaxdist.errors import Refused
from jaxdist.execution import program
from jaxdist.execution.sharding.placement import put_global
from jaxdist.processes.global_arrays import whole_array
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.loop import placement
from jaxdist.type_aliases import Params

Arrays = dict[int, Any]  # Some arrays of a model, by their index in it.


def flatten_model(model: Any) -> Flat:
    """Takes a model apart, and rejects one whose arrays cannot be read."""
    flat = flatten(model)
    for leaf in flat.leaves:
        name = format_path(leaf.path) or "the model"
        if isinstance(leaf.value, Tracer | jax.ShapeDtypeStruct):
            raise Refused(
                f"{name} is traced or abstract: expected an array; call jd.Site between the steps, outside "
                "of jax.jit"
            )
        if isinstance(leaf.value, jax.Array) and leaf.value.is_deleted():
            raise Refused(
                f"{name} was donated: expected the current model; give jd.Site what the step returns"
            )
    return flat


class ModelAdapter:
    """Converts between a model and a state. Between exchanges, the state holds no array of the model.

    Only parameters and floating-point statistics are exchanged. All other arrays stay with the loop.
    """

    def __init__(self, workers: SiteWorkers, flat: Flat, state: State) -> None:
        self._workers = workers
        self._layout = partition.get_model_layout(state)
        self._names = [to_name(entry.path) for entry in flat.entries]
        if self._layout:
            self._trained = self._layout.trained
        else:
            self._trained = make_view(flat.structure.merge(range(len(flat.entries))))

        rows = self._get_rows(state)
        self._shapes = {
            i: jax.ShapeDtypeStruct(x.shape[1:], x.dtype, sharding=_unstack_sharding(x.sharding))
            for i, x in rows.items()
        }
        self._add_worker_axis = jax.jit(
            lambda arrays: {i: x[None] for i, x in arrays.items()},
            out_shardings={i: x.sharding for i, x in rows.items()},
        )
        self._drop_worker_axis = jax.jit(
            lambda rows: {i: x[0] for i, x in rows.items()},
            out_shardings={i: x.sharding for i, x in self._shapes.items()},
            donate_argnums=0,
        )
        self._note_sent = jax.jit(
            workers.map(workers.outer_step.note_sent, (program.STATE_AXES,), program.STATE_AXES),
            out_shardings=jax.tree.map(lambda x: x.sharding, state),
            donate_argnums=0,
        )

    @property
    def shapes(self) -> Arrays:
        """The shapes of the arrays that are exchanged, with their shardings on the worker's mesh."""
        return self._shapes

    def read(self, flat: Flat) -> Arrays:
        """The arrays of a model that are exchanged, on the worker's mesh."""
        return {
            i: put_global(flat.leaves[position].value, self._shapes[i].sharding)
            for i, position in self.locate_arrays(flat).items()
        }

    def read_weights(self, flat: Flat) -> Arrays:
        """As `read`, without the mutable arrays, which may be infinite on purpose."""
        arrays = self.read(flat)
        return {i: arrays[i] for i in self._trained.indices}

    def locate_arrays(self, flat: Flat) -> dict[int, int]:
        """Where these arrays are in a model, which may have gained others, such as sown intermediates."""
        positions = {to_name(entry.path): i for i, entry in enumerate(flat.entries)}
        actual_types = {name: _describe_type(flat.leaves[i].value) for name, i in positions.items()}
        expected_types = {self._names[i]: _describe_type(x) for i, x in self._shapes.items()}
        for name in sorted(positions.keys() - set(self._names)):
            if flat.entries[positions[name]].role == Role.TRAINED:
                expected_types[name] = "missing"

        for name, expected in expected_types.items():
            actual = actual_types.get(name, "missing")
            if actual != expected:
                raise Refused(
                    f"{format_path(name) or 'the model'} is {actual}, and was {expected} in site.join: "
                    "expected the same arrays; give site.sync the same part of the training state"
                )
        return {i: positions[self._names[i]] for i in self._shapes}

    def insert(self, arrays: Arrays, state: State, step: int) -> State:
        """The state after a local step that has resulted in these arrays, which are copied."""
        state = self._replace_rows(state, self._add_worker_axis(arrays))
        state = state._replace(step=put_global(np.int32(step), state.step.sharding))
        if self._workers.outer_step.delay:
            state = self._note_sent(state)
        return state

    def extract(self, state: State) -> tuple[Arrays, State]:
        """The opposite of `insert`: takes the arrays out of a state."""
        rows = self._get_rows(state)
        return self._drop_worker_axis(rows), self._replace_rows(state, dict.fromkeys(rows, 0))

    def read_final_model(self, state: State, algorithm: Algorithm) -> Arrays:
        """As `extract`, but with the global parameters, which differ from the local ones under streaming."""
        read = self._workers.map(algorithm.readout, (program.STATE_AXES,), None)
        shardings = {i: self._shapes[i].sharding for i in self._trained.indices}
        read_weights = jax.jit(lambda x: self._trained.arrays(read(x)), out_shardings=shardings)
        global_weights = read_weights(partition.inner_state(state))
        arrays, _ = self.extract(state)
        return arrays | global_weights

    def restart(self, arrays: Arrays, params: Params) -> State:
        """The first state of a split model, with these arrays in place of its own."""
        if isinstance(params, SplitModel):
            params = params.layout.build(dict(enumerate(params.arrays)) | arrays)
        else:
            params = self._trained.build(arrays)
        return partition.with_frozen(placement.init_state(self._workers, params), {})

    def write(self, arrays: Arrays, model: Any) -> Any:
        """The model with these arrays, placed like its own. NNX modules are updated in place."""
        flat = flatten(model)
        values = [leaf.value for leaf in flat.leaves]
        for i, position in self.locate_arrays(flat).items():
            values[position] = _place_like(arrays.pop(i), values[position])
        return _replace_values(model, flat, values)

    def _get_rows(self, state: State) -> Arrays:
        rows = self._trained.arrays(partition.inner_state(state).local.params)
        layout = self._layout
        if layout:
            mutable = layout.mutable.arrays(state.local.mutable)
            floats = partition.float_names(layout, state.local.mutable)
            rows |= {i: mutable[i] for i in floats if not layout.entries[i].is_plain}
        return rows

    def _replace_rows(self, state: State, rows: Mapping[int, Any]) -> State:
        inner = partition.inner_state(state)
        inner = inner._replace(local=inner.local._replace(params=self._trained.build(rows)))
        state = partition.with_inner_state(state, inner)
        if self._layout is None:
            return state
        view = self._layout.mutable
        mutable = view.build({**view.arrays(state.local.mutable), **rows})
        return state._replace(local=state.local._replace(mutable=mutable))


def add_to_arrays(model: Any, paths: Collection[str], number: int) -> Any:
    """The model with a number added to some of its arrays. NNX modules are updated in place."""
    if not paths:
        return model
    flat = flatten(model)
    values = [leaf.value for leaf in flat.leaves]
    for i, entry in enumerate(flat.entries):
        if format_path(entry.path) in paths:
            # It may be unsigned.
            values[i] = values[i] + number if number > 0 else values[i] - -number
    return _replace_values(model, flat, values)


def _replace_values(model: Any, flat: Flat, values: list[Any]) -> Any:
    structure = flat.structure
    new = structure.merge(values)
    if structure.graph is None:
        return new

    from flax import nnx

    old_nodes = jax.tree.leaves(model, is_module)
    new_nodes = jax.tree.leaves(new, is_module)
    pairs = list(zip(old_nodes, new_nodes, strict=True))
    for old, module in pairs:
        if is_module(old):
            nnx.update(old, nnx.state(module))
    return structure.outer.unflatten([old if is_module(old) else x for old, x in pairs])


def _describe_type(x: Any) -> str:
    return f"{jnp.result_type(x)}{[*np.shape(x)]}"


def _unstack_sharding(sharding: NamedSharding) -> NamedSharding:
    return NamedSharding(sharding.mesh, PartitionSpec(*sharding.spec[1:]))


def _place_like(x: jax.Array, like: Any) -> Any:
    """Places an array so that the user's step takes it in place of another, without compiling again."""
    if not isinstance(like, jax.Array):
        return np.array(whole_array(x), np.result_type(like))
    if not like.committed:  # Only an array from the host lets `jax.jit` choose its devices.
        return jnp.asarray(whole_array(x))
    is_local = like.is_fully_addressable and not x.is_fully_addressable
    return put_global(whole_array(x) if is_local else x, like.sharding)
