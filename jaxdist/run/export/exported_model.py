"""The trained model of a run, for users who do not have the code that trained it.

A run writes at each start into model/ of its folder:

    model.json          how the parameters follow from a checkpoint, their names, and `Task.metadata`
    predict.stablehlo   a program from parameters and inputs to the model's output
    readout.stablehlo   a program from a checkpoint to the parameters, where `readout_ir` does not suffice
    client.stablehlo    the same for the model of one client, if it has personal parameters

`jaxdist export RUN --to FOLDER` writes the parameters themselves, see `model_folder`.
"""

import contextlib
import os
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import cache, cached_property
from pathlib import Path
from types import ModuleType
from typing import Any, Generic, Literal, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import make_single_device_sharding
from jax.tree_util import GetAttrKey
from safetensors import deserialize

from jaxdist import limits
from jaxdist.adapter.abstract import abstract_model
from jaxdist.adapter.filling import fill_model, unwrap_frozen_keys
from jaxdist.adapter.leaves import to_name, to_path
from jaxdist.adapter.views import nest_by_path
from jaxdist.checkpoint.reading import Reader, read_arrays
from jaxdist.data import aligned_arrays
from jaxdist.errors import NoRoom, Refused
from jaxdist.processes import coordinator
from jaxdist.processes.global_arrays import host_device
from jaxdist.run.export import expired_readout, readout_ir
from jaxdist.run.export.unfinished_runs import warn_if_unfinished
from jaxdist.run.state import saved_state
from jaxdist.run.state.best_checkpoint import resolve_step
from jaxdist.run.state.saved_state import CHECKPOINTS, FROZEN
from jaxdist.storage import loaded_models, paths, privacy_status
from jaxdist.storage.tensor_writing import TYPES
from jaxdist.type_aliases import ModelOrFunction, ModelT, PyTree
from jaxdist.utils import error_texts
from jaxdist.utils.any_mesh import under_any_mesh
from jaxdist.utils.keys import dtype_named, is_key

Name = list[str | int]

FOLDER, ABOUT = saved_state.MODEL, "model.json"
READOUT, PREDICT, PARAMS = "readout.stablehlo", "predict.stablehlo", "params.safetensors"
OF_CLIENT = "client.stablehlo"
# JAX can lower for all of these platforms without having the devices, and the file hardly grows.
PLATFORMS = ("cpu", "cuda", "tpu")
# The name of `PARAMS` next to a language model, because servers take every *.safetensors for its weights.
SERVED_PARAMS = "params.jaxdist"
# The JAX option that holds a regex for what to remove from the names of source files.
SOURCES = "jax_hlo_source_file_canonicalization_regex"
# The path of the frozen arrays in a state.
ONCE = "shared.frozen"


@dataclass(frozen=True, eq=False, repr=False)
class Model(Generic[ModelT]):
    """A trained model; made by `jd.load_model`.

    Attributes:
      step: the step at which the parameters were saved.
      method: the name of the algorithm that trained them.
      metadata: the task's metadata: class names, columns or a tokenizer.
      names: the path of each parameter.
      data: the parameters in this order.
      program: the serialized function of `predict`; empty if there is none.
      merged: the parameters in a model of the type of `like`; None if `jd.load_model` was given none.
      ties: for each alias of a tied parameter, the parameter's name in `names` and the name of the alias.
      worker: the worker whose personal parameters these are. None means their mean, or that the model has
        none.
      head_of: `head_of(worker)` returns that worker's model, or None if the folder does not have it. The
        field is None if the caller has chosen a worker, or if there are no personal parameters.
      privacy: the privacy statement of a model that was trained with `jd.DPSGD`; otherwise empty.
    """

    step: int
    method: str
    metadata: dict[str, Any]
    names: Sequence[Name]
    data: Sequence[Any]
    program: bytes
    merged: Any = None
    ties: Sequence[Any] = ()
    worker: int | str | None = None
    head_of: "Callable[[str], Model | None] | None" = None
    privacy: str = ""

    def __repr__(self) -> str:
        count = sum(x.size for x in self.data)
        return f"Model({count:,} parameters at step {self.step}, metadata={[*self.metadata]})"

    @cached_property
    def params(self) -> ModelT:
        """The parameters: a model of the type of `like`, or without it nested dicts as those of Flax."""
        return tree_of(self.names, self.data) if self.merged is None else self.merged

    @under_any_mesh
    def predict(self, inputs: PyTree) -> PyTree:
        """The model's output for inputs `[examples, ...]`, as `Task.predict`; for a table, the labels.

        A model of `jd.tasks.table` takes a data frame, rows as dicts, or files, and returns an array with
        the label of each row, in the type of the training data. Only for an array of encoded inputs does it
        return log-odds or logits.

        Raises:
          Refused: the model has no program, or the inputs are not shaped as it expects.
        """
        if self._is_of_table:
            if not isinstance(inputs, np.ndarray | jax.Array):
                return self._estimator().predict_labels(self, inputs)
            self._check_inputs(inputs)
            self._estimator().warn_of_raw_values(inputs)

        try:
            # JAX may read the caller's arrays later, when the caller has written the next inputs into them.
            return self._call([*self.data], jax.tree.map(aligned_arrays.constant, inputs))
        except (TypeError, ValueError):
            self._check_inputs(inputs)
            raise

    def predict_proba(self, rows: Any) -> np.ndarray:
        """For a model of `jd.tasks.table`: probabilities `[rows, classes]`, in the order of `classes_`."""
        return self._estimator().predict_probabilities(self, rows)

    def score(self, rows: Any, labels: Any, sample_weight: Any = None) -> float:
        """For a model of `jd.tasks.table`: the accuracy on some rows, or R² if the label is a number."""
        return self._estimator().compute_score(self, rows, labels, sample_weight)

    @property
    def classes_(self) -> np.ndarray:
        """For a model of `jd.tasks.table`: its labels, sorted, in the type of the training data."""
        with _as_missing_attribute():
            return self._estimator().list_classes(self)

    @property
    def feature_names_in_(self) -> np.ndarray:
        """For a model of `jd.tasks.table`: the names of the columns that it reads."""
        with _as_missing_attribute():
            return self._estimator().list_features(self)

    @property
    def n_features_in_(self) -> int:
        """For a model of `jd.tasks.table`: the number of the columns that it reads."""
        return len(self.feature_names_in_)

    def fit(self, *arguments: Any, **keywords: Any) -> NoReturn:
        """Raises `Refused`. It exists because the tools of scikit-learn know an estimator by this method."""
        raise Refused(
            "a loaded model cannot be fitted again; train with jd.train, and for a tool of scikit-learn that "
            "calls fit, write sklearn.frozen.FrozenEstimator(model)"
        )

    def __sklearn_is_fitted__(self) -> bool:
        return True

    def __sklearn_tags__(self) -> Any:
        return self._estimator().make_tags(self)

    def __getstate__(self) -> dict[str, Any]:
        # joblib copies a model into its processes, and cannot copy the compiled program.
        return {field.name: getattr(self, field.name) for field in fields(self)}

    @property
    def _is_of_table(self) -> bool:
        columns = self.metadata.get("columns")
        return isinstance(columns, dict) and "described" in columns and "label" in self.metadata

    def _estimator(self) -> ModuleType:
        if not self._is_of_table:
            raise Refused(
                "this model was not trained on jd.tasks.table, so it has no labels for rows; "
                "model.predict(inputs) returns its outputs"
            )
        from jaxdist.tasks.tables import estimator  # Other models need no reader of tables.

        return estimator

    def _check_inputs(self, inputs: PyTree) -> None:
        """Rejects inputs that do not fit the program, for which JAX's own error would print all of it."""
        expected = _describe_inputs(self._input_shapes)
        if not _has_shapes(inputs, self._input_shapes):
            fix = "; pass the data frame, with its column names" if self._is_of_table else ""
            raise Refused(
                f"predict was given {_describe_inputs(inputs):.200}: expected {expected:.200}{fix}"
            ) from None

    @cached_property
    def _input_shapes(self) -> PyTree:
        exported = self._exported()
        (_, inputs), _ = jax.tree.unflatten(exported.in_tree, map(shape_of, exported.in_avals))
        return inputs

    @cached_property
    def _call(self) -> Callable[..., PyTree]:
        return jax.jit(self._exported().call)

    def _exported(self) -> Any:
        if not self.program:
            raise Refused(
                "the task has no predict or no example, or predict depends on the number of examples; write "
                "jd.tasks.Task(..., predict=lambda params, inputs: model.apply(params, inputs), "
                "example=inputs[:1]), or use the parameters: jaxdist export RUN --to model.safetensors"
            )
        return _deserialized(self.program)

    @under_any_mesh
    def bound_program(self) -> bytes:
        """The program with the parameters as constants, in the portable format of `jax.export`."""
        exported = self._exported()
        data = jax.device_get([*self.data])

        def bound(inputs: PyTree) -> PyTree:
            return exported.call(data, inputs)

        return portable(bound, self._input_shapes)


@contextlib.contextmanager
def _as_missing_attribute() -> Iterator[None]:
    """`hasattr` and a notebook's completion expect an AttributeError of a property."""
    try:
        yield
    except Refused as error:
        raise AttributeError(str(error)) from None


def _has_shapes(inputs: PyTree, shapes: PyTree) -> bool:
    """Whether inputs have the structure, the dtypes and the shapes of a program's arguments."""
    if jax.tree.structure(inputs) != jax.tree.structure(shapes):
        return False
    for array, expected in zip(jax.tree.leaves(inputs), jax.tree.leaves(shapes), strict=True):
        if not isinstance(array, np.ndarray | jax.Array) or array.ndim != expected.ndim:
            return False
        if jax.dtypes.canonicalize_dtype(array.dtype) != expected.dtype:
            return False
        sizes = zip(array.shape, expected.shape, strict=True)
        if any(isinstance(wanted, int) and size != wanted for size, wanted in sizes):
            return False
    return True


def _describe_inputs(inputs: PyTree) -> str:
    """Shows each array by its dtype and shape.

    >>> _describe_inputs({"image": np.zeros((2, 8), np.uint8), "name": "seven"})
    '{image: uint8[2, 8], name: a str}'
    """

    def describe(leaf: Any) -> str:
        if not isinstance(leaf, np.ndarray | jax.Array | jax.ShapeDtypeStruct):
            return f"a {type(leaf).__name__}"
        sizes = [str(size) if isinstance(size, int) else "any" for size in leaf.shape]
        return f"{leaf.dtype}[{', '.join(sizes)}]"

    return str(jax.tree.map(describe, inputs)).replace("'", "")


def load_model(
    folder: str | os.PathLike[str],
    *,
    step: int | Literal["best"] | None = None,
    worker: int | str | None = None,
    like: ModelOrFunction[ModelT] | None = None,
) -> Model[ModelT]:
    """Loads a trained model, without the program that trained it.

    Args:
      folder: a run's folder, or one that `jaxdist export RUN --to FOLDER` has written; a path or a URL.
      step: the step of the checkpoint. None means the newest intact one, with a warning if the run has not
        ended there. `"best"` means the best one by the metric of the run's `jd.checkpoint.Keep(best=...)`.
      worker: in a run with `Task.personal`, whose model to load, as it was evaluated: the index of a worker
        of this run or of a client, or a name in `metadata["workers"]`. None means the readout.
      like: a model of the type that `params` is to have, such as an NNX or Equinox module; it is not changed.
        It may have shapes for arrays, or be a function that makes the model from no argument or from a key,
        which is only traced. Arrays are matched by path, and are sharded like its own, or as it annotates
        them if a mesh is set. Random keys that are not frozen are those of `like`, or else new ones.

    Raises:
      Refused: the folder has no model, no checkpoint yet, or no personal parameters of this worker; or `like`
        has other paths, shapes or dtypes.

    Example:
      >>> import tempfile, optax, jaxdist as jd
      >>> task = jd.tasks.digits(2)
      >>> experiment = jd.Experiment(
      ...     algorithm=jd.all_reduce(optax.adam(0.01)), task=task, steps=2, workers=2
      ... )
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     _ = jd.train(experiment, folder, verbose=False)
      ...     model = jd.load_model(folder)
      >>> model.predict(task.example).shape, sorted(model.params)
      ((1, 10), ['Dense_0', 'Dense_1'])
    """
    step = resolve_step(paths.folder(folder), step)
    model = stored_model(paths.folder(folder), step, worker)
    loaded_models.remember(paths.folder(folder))
    if step is None:
        warn_if_unfinished(paths.folder(folder), model.step)
    if like is None:
        return model
    stored = dict(zip(map(to_name, model.names), model.data, strict=True))
    return replace(model, merged=fill_model(abstract_model(like), stored, ties=model.ties))


@under_any_mesh
def stored_model(
    root: Path, step: int | None, worker: int | str | None, read: Callable[..., Any] | None = None
) -> Model:
    """The model in a folder; `read` takes the place of `_read_data` for the readout of a run."""
    exported = paths.exists(root / ABOUT)
    source = root if exported else saved_state.find_model_folder(root, step)
    try:
        about = read_about(source)
    except (NoRoom, Refused):  # The object store has failed for minutes, or the file is too large.
        raise
    except (OSError, ValueError):
        raise Refused(
            f"{root} has no trained model: expected the folder of a run that has saved a checkpoint, or one "
            "that `jaxdist export RUN --to FOLDER` has written"
        ) from None
    has_heads = bool({"clients", "personal"} & about.keys())
    if worker is not None and not has_heads:
        raise Refused(
            f"worker={worker!r}, but {root} is not a run with personal parameters: all workers have the "
            "same model; leave it out"
        )
    if exported:
        file = program_in(root, SERVED_PARAMS, about) if about.get("served") else root / PARAMS
        stored = _arrays_of(paths.read(file))
        data, at = [stored[str(i)] for i in range(len(stored))], about["step"]
    elif worker is not None and (clients := about.get("clients")):
        index = _client(root, about, worker, clients["count"])
        readout = clients["readout"] or paths.read(program_in(source, OF_CLIENT, about))
        place = [*map(np.int32, divmod(index, clients["count"] // clients["workers"]))]
        data, at = _read_data(root, clients["arrays"], readout, step, about["format"], place)
    else:
        readout = about.get("readout") or paths.read(program_in(source, READOUT, about))
        data, at = (read or _read_data)(
            root, about["arrays"], readout, step, about.get("format", 3)
        )
        if worker is not None:
            data = _with_personal(root, about, data, worker, step=at)
    method = about["method"]
    metadata = about["metadata"]
    names = [[*map(_restore_key, name)] for name in about["parameters"]]
    program = paths.read(program_in(source, PREDICT, about))
    whose = about.get("worker") if worker is None else worker
    # The statement is read after the checkpoint, so that it covers the steps of a run that is still training.
    privacy = about.get("privacy", "") if exported else privacy_status.read_statement(root)
    model = Model(
        at,
        method,
        metadata,
        names,
        data,
        program,
        ties=about.get("ties", ()),
        worker=whose,
        privacy=privacy,
    )
    # The export has only one worker's head, so rows of other workers must be marked.
    if exported and whose is not None:
        names = metadata.get("workers", [])
        name = (
            whose
            if whose in names or not str(whose).isdecimal()
            else dict(enumerate(names)).get(int(whose))
        )
        return replace(model, worker=name or whose, head_of={name: model}.get)
    if worker is not None or not has_heads:
        return model

    @cache
    def head_of(name: str) -> Model | None:
        if name not in metadata.get("workers", ()):
            return None
        try:
            return stored_model(root, at, name)
        except Refused:  # The worker belongs to another site.
            return None

    return replace(model, head_of=head_of)


def _client(root: Path, about: Mapping[str, Any], worker: int | str, count: int) -> int:
    """The index of one of the `count` clients of a run."""
    # A site of `jd.Joint` has only some of the workers.
    names = about["metadata"].get("workers", [])[about.get("first", 0) :][:count]
    if (
        worker not in names
        and str(worker) in names
        and str(names.index(str(worker))) != str(worker)
        and worker in range(count)
    ):
        raise Refused(
            f"worker={worker!r} may be the worker named {str(worker)!r}, or that at this index, "
            f"{names[int(worker)]!r}: write its name in quotes"
        )
    index = names.index(str(worker)) if str(worker) in names else str(worker)
    if str(index) not in map(str, range(count)):
        known = f", or one of {names}" if names else ""
        raise Refused(
            f"worker={worker!r} is not in {root}; write a number from 0 to {count - 1}{known}"
        )
    return int(index)


@coordinator.alone()
def _with_personal(
    root: Path, about: Mapping[str, Any], data: list[Any], worker: int | str, *, step: int
) -> list[Any]:
    """Puts a worker's personal parameters into the readout, for runs written by release 0.2.0."""
    personal = about["personal"]
    cpu = make_single_device_sharding(host_device())
    like = [
        (name, jax.ShapeDtypeStruct(tuple(shape), jnp.dtype(dtype), sharding=cpu))
        for _, (name, shape, dtype) in personal
    ]
    count = like[0][1].size // data[personal[0][0]].size
    index = _client(root, about, worker, count)
    restored = read_arrays(root / CHECKPOINTS, like, step=step, partial=about["format"])
    assert restored is not None, "a named step is read or refused"
    mine = {
        i: x.reshape(count, *data[i].shape)[index]
        for (i, _), x in zip(personal, restored.state, strict=True)
    }
    return [mine.get(i, x) for i, x in enumerate(data)]


def read_about(source: Path) -> dict[str, Any]:
    """Reads the `model.json` in a folder."""
    limits.check(limits.SMALL_FILE_BYTES, paths.size(source / ABOUT), source / ABOUT)
    return limits.parsed_json(paths.read(source / ABOUT), source / ABOUT)


def _restore_key(key: Any) -> Any:
    """A key of a dict as it was before JSON, which stores a tuple as a list."""
    return tuple(map(_restore_key, key)) if isinstance(key, list) else key


def program_in(source: Path, name: str, about: Mapping[str, Any]) -> Path:
    """The file of an exported program. A restarted run writes new files next to the earlier ones."""
    return source / f"{about.get('prefix', '')}{name}"


def is_in(folder: Path) -> bool:
    """Whether a run has what `load_model` needs; runs of earlier releases do not."""
    return paths.exists(folder / FOLDER / ABOUT)


def _arrays_of(file: bytes) -> dict[str, np.ndarray]:
    """Parses a safetensors file, including dtypes that the library's NumPy reader lacks."""
    return {
        name: np.frombuffer(x["data"], jnp.dtype(TYPES[x["dtype"]])).reshape(x["shape"])
        for name, x in deserialize(file)
    }


def _read_data(
    root: Path,
    wanted: list[Any],
    readout: bytes | dict[str, Any],
    step: int | None,
    form: int,
    indices: Sequence[Any] = (),
) -> tuple[list[Any], int]:
    """Restores the parameters of a run from a checkpoint, and returns them with its step.

    Args:
      root: the run's folder.
      wanted: the arrays of a state that the readout needs.
      readout: computes the parameters from these arrays.
      step: the step of the checkpoint.
      form: the format of checkpoints (`manifest.FORMAT`) in which the arrays have these names.
      indices: further arguments of `readout`, which it also returns last.
    """
    arrays, at = read_state(root, wanted, step, form)
    results = [*readout_of(readout)(*arrays.values(), *indices)]
    return results[: len(results) - len(indices)], at


def readout_of(stored: bytes | dict[str, Any]) -> Callable[..., Sequence[Any]]:
    """The function of a stored readout."""
    if isinstance(stored, bytes):
        if is_readable(stored):
            return _deserialized(stored).call
        return lambda *data: _deserialized(expired_readout.renewed(stored, data)).call(*data)
    return lambda *data: readout_ir.run_operations(stored, data)


@coordinator.alone()
def read_state(
    root: Path, wanted: list[Any], step: int | None, form: int, reader: Reader | None = None
) -> tuple[dict[str, Any], int]:
    """Some arrays of a run's state by name, and their step; see `_read_data` and `read_arrays`."""
    cpu = make_single_device_sharding(host_device())
    like = {
        name: jax.ShapeDtypeStruct(tuple(shape), dtype_named(dtype), sharding=cpu)
        for name, shape, dtype in wanted
    }
    # Frozen arrays are stored once for all checkpoints.
    frozen = {name: x for name, x in like.items() if name.startswith(ONCE)}
    changing = [(name, x) for name, x in like.items() if name not in frozen]
    restored = read_arrays(root / CHECKPOINTS, changing, step=step, partial=form, reader=reader)
    if restored is None:
        raise Refused(f"{root} has no checkpoint yet; run jaxdist train first")
    arrays = {name: x for (name, _), x in zip(changing, restored.state, strict=True)}
    if frozen:
        stored = [(name.removeprefix(ONCE).lstrip("."), x) for name, x in frozen.items()]
        at = saved_state.find_frozen_step(root, restored.step)
        entries = read_arrays(root / FROZEN, stored, step=at, partial=form, reader=reader)
        if entries is None:
            raise Refused(f"{root / FROZEN} is gone, which holds parameters of this run")
        arrays |= dict(zip(frozen, entries.state, strict=True))
    arrays = {name: jax.random.key_data(x) if is_key(x) else x for name, x in arrays.items()}
    return {name: arrays[name] for name in like}, restored.step


def portable(function: Callable[..., PyTree], *shapes: PyTree) -> bytes:
    """Serializes a function with `jax.export`, for arguments of these shapes.

    JAX records the source location of each operation. A published model would then reveal its authors'
    folders, so the file names are removed.
    """
    before = getattr(jax.config, SOURCES)
    jax.config.update(SOURCES, ".*")
    try:
        exported = jax.export.export(jax.jit(function), platforms=PLATFORMS)(*shapes)
        return bytes(exported.serialize())
    finally:
        jax.config.update(SOURCES, before)


def is_readable(program: bytes) -> bool:
    """Whether this JAX can read a stored program; true if there is none."""
    try:
        return not program or bool(_deserialized(program))
    except Refused:
        return False


def _deserialized(program: bytes) -> Any:
    """Loads a program that somebody else may have written. It may compute, but must not call Python.

    Raises:
      Refused: it calls a function of the host, or this JAX cannot read it.
    """
    try:
        exported = jax.export.deserialize(bytearray(program))
        text = exported.mlir_module()
    except Exception as error:  # Flatbuffers raises several types for a damaged file.
        why = (
            "reads programs for six months, and that of this model is older"
            if error_texts.search(error_texts.EXPIRED_PROGRAM, error)
            else "cannot read the model's program, which is damaged, or of an older JAX, or of a newer one "
            "(then run pip install -U jax)"
        )
        raise Refused(
            f"JAX {jax.__version__} {why}. To renew it, repeat the jaxdist train or jd.train that made the "
            "run, which trains nothing again, and export it again if this is an export. The parameters need "
            "no program: jaxdist export RUN --to model.safetensors"
        ) from error
    if calls := sorted({*re.findall(r"custom_call @(\w*callback\w*)", text)}):
        raise Refused(
            f"the model's program calls {calls[0]}, a function of the host: it is not run"
        )
    return exported


def shape_of(x: Any) -> jax.ShapeDtypeStruct:
    """Shape and dtype of an array, without its sharding."""
    return jax.ShapeDtypeStruct(x.shape, x.dtype)


def without_keys(params: PyTree) -> list[tuple[Any, Any]]:
    """The parameters with their paths, with the data of frozen keys, and without other random keys."""
    flat = jax.tree_util.tree_leaves_with_path(unwrap_frozen_keys(params))
    return [(path, x) for path, x in flat if not (hasattr(x, "dtype") and is_key(x))]


def names_of(flat: Sequence[tuple[Any, Any]]) -> list[Name]:
    """Converts each pytree path to a list of keys, omitting the `.value` of Flax boxes like `nnx.Param`."""
    names = [to_path(path) for path, _ in flat]
    below = Counter(name[:n] for name in names for n in range(len(name)))
    # A field "value" that has siblings is not a Flax box.
    boxed = [path[-1:] == (GetAttrKey("value"),) for path, _ in flat]
    return [
        [*(name[:-1] if is_boxed and below[name[:-1]] == 1 else name)]
        for name, is_boxed in zip(names, boxed, strict=True)
    ]


def tree_of(names: Sequence[Name], leaves: Sequence[Any]) -> PyTree:
    """The leaves in nested dicts, by their paths.

    >>> tree_of([["a", "b"], ["a", "c"], ["d"]], [1, 2, 3])
    {'a': {'b': 1, 'c': 2}, 'd': 3}
    >>> tree_of([[]], [1])
    1
    """
    if [*names] == [[]]:
        return leaves[0]
    return nest_by_path(dict(zip(map(tuple, names), leaves, strict=True)))
