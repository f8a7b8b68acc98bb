"""Moves the model of a user's loop into the state of a one-worker trainer for an exchange, and back."""

import warnings
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist import worker
from jaxdist.adapter.leaves import is_module, name_of, text_of
from jaxdist.adapter.roles import Untrained
from jaxdist.adapter.split_model import SplitModel
from jaxdist.adapter.structure import Flat, Role, flatten
from jaxdist.adapter.views import view_of
from jaxdist.algorithms.base import Algorithm, State
from jaxdist.algorithms.features import partition
from jaxdist.errors import Refused
from jaxdist.execution import program
from jaxdist.execution.execute import run_with
from jaxdist.execution.sharding.placement import put_global
from jaxdist.execution.step import Execution
from jaxdist.execution.trainer import Trainer
from jaxdist.processes.global_arrays import whole_array
from jaxdist.utils import keys
from jaxdist.worker.layout import names_of, spec_for

Arrays = dict[int, Any]  # Some arrays of a model, by their index in it.


def arrays_of(model: Any) -> Flat:
    """Takes a model apart, and rejects one whose arrays cannot be read."""
    flat = flatten(model)
    for leaf in flat.leaves:
        name = text_of(leaf.path) or "the model"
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


def trainer_for(
    algorithm: Algorithm, flat: Flat, params: Any, untrained: Untrained, site: int
) -> Trainer:
    """A trainer whose only worker has the devices of a model, which is given flat and split."""
    given = [getattr(leaf.value, "sharding", None) for leaf in flat.leaves]
    devices = [x.mesh for x in given if isinstance(x, NamedSharding)]
    devices += [Mesh([*x.device_set], "all") for x in given if x and x.num_devices == 1][:1]
    theirs: Any = max(devices, key=lambda x: x.size, default=Mesh(jax.devices()[:1], "all"))
    if len({x.process_index for x in theirs.devices.flat}) < jax.process_count():
        theirs = Mesh(jax.devices(), "all")
    # Names such as "worker" have a meaning for the engine.
    names = {name: f"axis{i}" for i, name in enumerate(theirs.axis_names)}
    mesh = Mesh(theirs.devices[None], (worker.AXIS, *names.values()))
    sizes = {names[name]: size for name, size in theirs.shape.items() if size > 1}
    entries = params.layout.entries if isinstance(params, SplitModel) else flat.entries
    specs: dict[str, Any] = {}
    for entry, leaf, where in zip(entries, flat.leaves, given, strict=True):
        shape, spec = np.shape(leaf.value), PartitionSpec()
        if (
            isinstance(where, NamedSharding)
            and where.mesh == theirs
            and not where.is_fully_replicated
        ):
            parts = names_of(where.spec, len(shape))
            spec = PartitionSpec(*(tuple(names[x] for x in part) for part in parts))
        elif entry.role == Role.TRAINED:  # The outer state is sharded even if the model is not.
            spec = spec_for(shape, (), sizes)
        inside, (*path, last) = specs, ("model", *name_of(entry.path))
        for name in path:
            inside = inside.setdefault(name, {})
        inside[last] = spec
    return run_with(
        algorithm,
        lambda params, batch, key: (jnp.float32(0), {}),
        workers=1,
        execution=Execution(sharding=specs["model"]),
        mesh=mesh,
        untrained=untrained,
        first=site,
    )


def abstract_state(trainer: Trainer, params: Any) -> State:
    """The shapes of the first state. The trainer warns only in its first call, which this has to be."""
    with warnings.catch_warnings():  # The loop has chosen the layout, and has no `sharding=`.
        warnings.filterwarnings("ignore", ".* GB of the state are replicated")
        return trainer.abstract_state(params)


def initial_state(trainer: Trainer, params: Any) -> State:
    """The first state, which shares its frozen arrays with the model."""
    spec = trainer.spec
    where = program.param_shardings(spec, trainer.mesh, params, program.annotations(spec, params))

    def moved(x: Any, where: NamedSharding) -> Any:
        """The type of an array may name explicit axes of the loop's mesh."""
        return put_global(x, where) if jax.typeof(x).sharding.mesh.explicit_axes else x

    return trainer.init(jax.tree.map(moved, params, where), share_frozen=True)


class LoopModel:
    """Converts between a model and a state. Between exchanges, the state holds no array of the model.

    Only parameters and floating-point statistics are exchanged. All other arrays stay with the loop.
    """

    def __init__(self, trainer: Trainer, flat: Flat, state: State) -> None:
        self._trainer, self._layout = trainer, partition.layout_of(state)
        self._names = [name_of(entry.path) for entry in flat.entries]
        self._trained = (
            self._layout.trained
            if self._layout
            else view_of(flat.structure.merge(range(len(flat.entries))))
        )
        rows = self._rows(state)
        self._shapes = {
            i: jax.ShapeDtypeStruct(x.shape[1:], x.dtype, sharding=_without_worker(x.sharding))
            for i, x in rows.items()
        }
        self._stacked = jax.jit(
            lambda arrays: {i: x[None] for i, x in arrays.items()},
            out_shardings={i: x.sharding for i, x in rows.items()},
        )
        self._unstacked = jax.jit(
            lambda rows: {i: x[0] for i, x in rows.items()},
            out_shardings={i: x.sharding for i, x in self._shapes.items()},
            donate_argnums=0,
        )
        self._idle_step = jax.jit(
            program.mapping(trainer.spec, trainer.mesh)(
                self._without_gradient, (program.STATE_AXES,), program.STATE_AXES
            ),
            out_shardings=jax.tree.map(lambda x: x.sharding, state),
            donate_argnums=0,
        )

    @property
    def shapes(self) -> Arrays:
        """The shapes of the arrays that are exchanged, with their shardings on the trainer's mesh."""
        return self._shapes

    def read(self, flat: Flat) -> Arrays:
        """The arrays of a model that are exchanged, on the trainer's mesh."""
        return {
            i: put_global(flat.leaves[place].value, self._shapes[i].sharding)
            for i, place in self.places(flat).items()
        }

    def read_weights(self, flat: Flat) -> Arrays:
        """As `read`, without the mutable arrays, which may be infinite on purpose."""
        arrays = self.read(flat)
        return {i: arrays[i] for i in self._trained.indices}

    def places(self, flat: Flat) -> dict[int, int]:
        """Where these arrays are in a model, which may have gained others, such as sown intermediates."""
        places = {name_of(entry.path): i for i, entry in enumerate(flat.entries)}
        given = {name: _type_of(flat.leaves[i].value) for name, i in places.items()}
        wanted = {self._names[i]: _type_of(x) for i, x in self._shapes.items()}
        new = sorted(places.keys() - {*self._names})
        wanted |= {x: "missing" for x in new if flat.entries[places[x]].role == Role.TRAINED}
        for name, kind in wanted.items():
            if given.get(name) != kind:
                raise Refused(
                    f"{text_of(name) or 'the model'} is {given.get(name, 'missing')}, and was {kind} in "
                    "site.join: expected the same arrays; give site.sync the same part of the training state"
                )
        return {i: places[self._names[i]] for i in self._shapes}

    def insert(self, arrays: Arrays, state: State, step: int) -> State:
        """The state after a local step that has resulted in these arrays, which are copied."""
        state = self._with_rows(state, self._stacked(arrays))
        before = put_global(np.int32(step - 1), state.step.sharding)
        # The algorithm's step may note what it has to send.
        return self._idle_step(state._replace(step=before))

    def extract(self, state: State) -> tuple[Arrays, State]:
        """The opposite of `insert`: takes the arrays out of a state."""
        rows = self._rows(state)
        return self._unstacked(rows), self._with_rows(state, dict.fromkeys(rows, 0))

    def readout(self, state: State, algorithm: Algorithm) -> Arrays:
        """As `extract`, but with the global parameters, which differ from the local ones under streaming."""
        over_workers = program.mapping(self._trainer.spec, self._trainer.mesh)
        read = over_workers(algorithm.readout, (program.STATE_AXES,), None)
        where = {i: self._shapes[i].sharding for i in self._trained.indices}
        trained = jax.jit(lambda x: self._trained.arrays(read(x)), out_shardings=where)
        params = trained(partition.inner_state(state))
        return self.extract(state)[0] | params

    def restart(self, arrays: Arrays, params: Any) -> State:
        """The first state of a split model, with these arrays in place of its own."""
        if isinstance(params, SplitModel):
            params = params.layout.of(dict(enumerate(params.arrays)) | arrays)
        else:
            params = self._trained.of(arrays)
        return partition.with_frozen(initial_state(self._trainer, params), {})

    def write(self, arrays: Arrays, model: Any) -> Any:
        """The model with these arrays, placed like its own. NNX modules are updated in place."""
        flat = flatten(model)
        structure, values = flat.structure, [leaf.value for leaf in flat.leaves]
        for i, place in self.places(flat).items():
            values[place] = _placed_like(arrays.pop(i), values[place])
        new = structure.merge(values)
        if structure.graph is None:
            return new
        from flax import nnx

        pairs = [*zip(*(jax.tree.leaves(x, is_module) for x in (model, new)), strict=True)]
        for old, module in pairs:
            if is_module(old):
                nnx.update(old, nnx.state(module))
        return structure.outer.unflatten([old if is_module(old) else x for old, x in pairs])

    def _without_gradient(self, state: State) -> State:
        algorithm, nothing = self._trainer.algorithm, jnp.float32(0)
        zeros = optax.tree.zeros_like(algorithm.gradient_at(state))
        return algorithm.update(
            zeros, state, key=keys.key(0), value=nothing, objective=lambda params: nothing
        )

    def _rows(self, state: State) -> Arrays:
        rows = self._trained.arrays(partition.inner_state(state).local.params)
        if layout := self._layout:
            mutable = layout.mutable.arrays(state.local.mutable)
            floats = partition.float_names(layout, state.local.mutable)
            rows |= {i: mutable[i] for i in floats if not layout.entries[i].is_plain}
        return rows

    def _with_rows(self, state: State, rows: Mapping[int, Any]) -> State:
        inner = partition.inner_state(state)
        inner = inner._replace(local=inner.local._replace(params=self._trained.of(rows)))
        state = partition.with_inner_state(state, inner)
        if self._layout is None:
            return state
        view = self._layout.mutable
        mutable = view.of({**view.arrays(state.local.mutable), **rows})
        return state._replace(local=state.local._replace(mutable=mutable))


def _type_of(x: Any) -> str:
    return f"{jnp.result_type(x)}{[*np.shape(x)]}"


def _without_worker(where: NamedSharding) -> NamedSharding:
    return NamedSharding(where.mesh, PartitionSpec(*where.spec[1:]))


def _placed_like(x: jax.Array, like: Any) -> Any:
    """Places an array so that the user's step takes it in place of another, without compiling again."""
    if not isinstance(like, jax.Array):
        return np.array(whole_array(x), np.result_type(like))
    if not like.committed:  # Only an array from the host lets `jax.jit` choose its devices.
        return jnp.asarray(whole_array(x))
    is_local = like.is_fully_addressable and not x.is_fully_addressable
    return put_global(whole_array(x) if is_local else x, like.sharding)
