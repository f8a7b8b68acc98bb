"""Writes the model of a run as programs, so that `jd.load_model` needs none of the user's."""

import json
from collections.abc import Callable, Mapping
from itertools import compress
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import jax
import jax.numpy as jnp
from jax.extend.core import jaxpr_as_fun

from jaxdist.adapter.filling import new_key, ties_of
from jaxdist.adapter.split_model import SplitModel
from jaxdist.algorithms.base import State
from jaxdist.algorithms.jaxprs import pruned
from jaxdist.checkpoint import orbax_arrays
from jaxdist.execution import program
from jaxdist.execution.model_calls import of_model
from jaxdist.execution.personal import personal_entries
from jaxdist.execution.state_sharding import default_mesh
from jaxdist.execution.trainer import Trainer
from jaxdist.execution.worker_axes import WorkerAxes
from jaxdist.run import readout_steps
from jaxdist.run.exported_model import (
    ABOUT,
    FOLDER,
    PREDICT,
    READOUT,
    Model,
    is_readable,
    names_of,
    portable,
    program_in,
    shape_of,
    without_keys,
)
from jaxdist.storage import manifest, paths
from jaxdist.tasks.base import Task

PyTree = Any
# The folders with the model of a trainer. Each start of a run has a trainer, which several runs may share.
_WRITTEN: WeakKeyDictionary[Trainer, set[Path]] = WeakKeyDictionary()


def write_programs(folder: Path, task: Task, trainer: Trainer, state: State) -> None:
    """Writes what `load_model` needs besides a checkpoint, once for each start of a run.

    A run that goes on may have another `predict` and other names of classes than before, or a state whose
    arrays have new names.

    Args:
      folder: the run's folder.
      task: of the run.
      trainer: of the run.
      state: a state of the run, or its shapes.
    """
    written = _WRITTEN.setdefault(trainer, set())
    if folder in written:
        return
    params = jax.eval_shape(trainer.programs.readout, state)
    try:
        readout, arrays = _readout(trainer, params)
    except Exception:  # JAX may have no CPU here. The run goes on, and export needs its config.
        written.add(folder)
        return
    about = {
        "method": trainer.algorithm.name,
        "metadata": dict(task.metadata),
        "read": [*task.read],
        "parameters": names_of(without_keys(params)),
        "ties": ties_of(params),
        "arrays": arrays,
        "format": manifest.FORMAT,
        "readout": None if isinstance(readout, bytes) else readout,
    }
    if task.untrained.personal:
        about |= {"personal": _personal(state, params), "first": trainer.spec.first}
    programs = {PREDICT: _predict(task, params, trainer.spec.axes.names)}
    if isinstance(readout, bytes):
        programs[READOUT] = readout
    with paths.explain_os_errors(folder, FOLDER):
        _replace(folder / FOLDER, about, programs)
    written.add(folder)


def renew_programs(folder: Path, task: Task, trainer: Trainer, state: State) -> bool:
    """Writes the model of a complete run again if this JAX cannot read its programs; returns whether."""
    if not paths.exists(folder / FOLDER / ABOUT):
        return False
    about = json.loads(paths.read(folder / FOLDER / ABOUT))
    names = [PREDICT] if about.get("readout") else [PREDICT, READOUT]
    if all(is_readable(paths.read(program_in(folder / FOLDER, x, about))) for x in names):
        return False
    write_programs(folder, task, trainer, state)
    return True


def _personal(state: State, params: SplitModel) -> list[Any]:
    """For each personal parameter its index, and the array of a state that has those of all workers."""
    named = {id(x): (name, x) for name, x in orbax_arrays.named(state)}
    arrays, layout = params.arrays, params.layout
    stored = [i for i in layout.whole.indices if not orbax_arrays.is_key(arrays[i])]
    return [
        [stored.index(i), *orbax_arrays.signature([named[id(x)]])]
        for i, x in layout.personal.arrays(personal_entries(state.local)).items()
    ]


def _replace(target: Path, about: dict[str, Any], programs: Mapping[str, bytes]) -> None:
    """Writes a model, so that at every moment the old one or the new one can be loaded."""
    prefix = ""
    if paths.exists(target / ABOUT):
        old = json.loads(paths.read(target / ABOUT))
        prefix = old.get("prefix", "")
        same = old == json.loads(json.dumps({**about, "prefix": prefix}))
        if same and all(
            paths.read(program_in(target, name, old)) == content
            for name, content in programs.items()
        ):
            return
        prefix = "" if prefix else "new_"
    about["prefix"] = prefix
    paths.make(target)
    for name, content in programs.items():
        paths.write(program_in(target, name, about), content)
    paths.write(target / ABOUT, json.dumps(about))


def _readout(trainer: Trainer, params: PyTree) -> tuple[bytes | dict[str, Any], list[Any]]:
    """The readout as steps or as a program on one CPU, and the arrays of a state that it reads."""
    mesh = default_mesh(trainer.workers, jax.local_devices(backend="cpu")[:1])
    spec = trainer.spec._replace(alone=trainer.workers == 1)
    state = jax.tree.map(shape_of, program.abstract_state(spec, mesh, params, ()))
    leaves, structure = jax.tree.flatten(state)

    def readout(*data: Any) -> list[jax.Array]:
        made = jax.tree.unflatten(structure, map(_as_before, leaves, data))
        return [x for _, x in without_keys(program.build(spec, mesh).readout(made))]

    data = [jax.eval_shape(jax.random.key_data, x) if orbax_arrays.is_key(x) else x for x in leaves]
    closed = jax.make_jaxpr(readout)(*data)
    closed, used = pruned(closed, [True] * len(closed.jaxpr.outvars))
    signature = orbax_arrays.signature(orbax_arrays.named(state))
    made = None if closed.consts else readout_steps.steps_of(closed.jaxpr)
    if made is None:
        made = portable(jaxpr_as_fun(closed), *compress(data, used), platforms=("cpu",))
    return made, [*compress(signature, used)]


def model_of(
    task: Task, params: PyTree, *, step: int, method: str, axes: tuple[str, ...] = ()
) -> Model:
    """The model of a run whose program is known, and whose workers are spread over these axes."""
    flat = without_keys(params)
    names = names_of(flat)
    data = [x for _, x in flat]
    return Model(
        step,
        method,
        dict(task.metadata),
        names,
        data,
        _predict(task, params, axes),
        ties=ties_of(params),
    )


def _predict(task: Task, params: PyTree, axes: tuple[str, ...]) -> bytes:
    """The model as a program of its parameters and inputs; empty if the task does not say what it is."""
    if task.predict is None or task.example is None:
        return b""
    leaves, structure = jax.tree.flatten(params)
    predict = of_model(task.predict, WorkerAxes(axes))

    def model(data: list[jax.Array], inputs: PyTree) -> PyTree:
        given = iter(data)
        whole = [new_key(x, 0) if orbax_arrays.is_key(x) else next(given) for x in leaves]
        return predict(jax.tree.unflatten(structure, whole), inputs)

    data = [shape_of(x) for x in leaves if not orbax_arrays.is_key(x)]
    try:
        return for_any_number(model, task.example, data)
    except Exception:  # It may call the host, or need a GPU.
        return b""


def for_any_number(model: Callable[..., PyTree], example: PyTree, *given: PyTree) -> bytes:
    """Exports `model(*given, inputs)` as a program for inputs with any number of examples.

    Args:
      model: its output for an example depends on this example alone.
      example: inputs, leaves `[examples, ...]`, or their shapes.
      *given: shapes of the arguments before the inputs.
    """

    def one_by_one(*args: PyTree) -> PyTree:
        def of_one(x: PyTree) -> PyTree:
            made = model(*args[:-1], jax.tree.map(lambda x: x[None], x))
            return jax.tree.map(lambda y: jnp.squeeze(y, 0), made)

        return jax.vmap(of_one)(args[-1])

    (batch,) = jax.export.symbolic_shape("batch")
    inputs = jax.tree.map(lambda x: jax.ShapeDtypeStruct((batch, *x.shape[1:]), x.dtype), example)
    try:
        return portable(model, *given, inputs)
    except Exception:  # It may have to know how many examples there are, as for `len(x)`.
        return portable(one_by_one, *given, inputs)


def _as_before(like: jax.ShapeDtypeStruct, data: jax.Array) -> jax.Array:
    """The array of a state, from the data that a checkpoint has: random keys are stored as integers."""
    if not orbax_arrays.is_key(like):
        return data
    impl: list[Any] = []
    jax.eval_shape(lambda key: impl.append(jax.random.key_impl(key)), like)
    return jax.random.wrap_key_data(data, impl=impl[0])
