"""The trained model of a run, for users who do not have the code that trained it.

`loading.py` makes it from the files that `model_files.py` lists.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, fields
from functools import cached_property
from types import ModuleType
from typing import Any, NoReturn

import jax
import numpy as np

from jaxdist.data import aligned_arrays
from jaxdist.errors import Refused
from jaxdist.run.export.parameter_names import Name, nest_by_name
from jaxdist.run.export.portable_programs import load_program, make_shape, serialize_function
from jaxdist.type_aliases import PyTree
from jaxdist.utils.any_mesh import under_any_mesh


@dataclass(frozen=True, eq=False, repr=False)
class Model[ModelT = Any]:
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
    head_of: Callable[[str], Model | None] | None = None
    privacy: str = ""

    def __repr__(self) -> str:
        count = sum(x.size for x in self.data)
        return f"Model({count:,} parameters at step {self.step}, metadata={[*self.metadata]})"

    @cached_property
    def params(self) -> ModelT:
        """The parameters: a model of the type of `like`, or without it nested dicts as those of Flax."""
        return nest_by_name(self.names, self.data) if self.merged is None else self.merged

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
                return self._import_estimator().predict_labels(self, inputs)
            self._check_inputs(inputs)
            self._import_estimator().check_encoded(inputs)

        try:
            # JAX may read the caller's arrays later, when the caller has written the next inputs into them.
            return self._call([*self.data], jax.tree.map(aligned_arrays.constant, inputs))
        except TypeError, ValueError:
            self._check_inputs(inputs)
            raise

    def predict_proba(self, rows: Any) -> np.ndarray:
        """For a model of `jd.tasks.table`: probabilities `[rows, classes]`, in the order of `classes_`."""
        return self._import_estimator().predict_probabilities(self, rows)

    def score(self, rows: Any, labels: Any, sample_weight: Any = None) -> float:
        """For a model of `jd.tasks.table`: the accuracy on some rows, or R² if the label is a number."""
        return self._import_estimator().compute_score(self, rows, labels, sample_weight)

    @property
    def classes_(self) -> np.ndarray:
        """For a model of `jd.tasks.table`: its labels, sorted, in the type of the training data."""
        with _as_missing_attribute():
            return self._import_estimator().list_classes(self)

    @property
    def feature_names_in_(self) -> np.ndarray:
        """For a model of `jd.tasks.table`: the names of the columns that it reads."""
        with _as_missing_attribute():
            return self._import_estimator().list_features(self)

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
        return self._import_estimator().make_tags(self)

    def __getstate__(self) -> dict[str, Any]:
        # joblib copies a model into its processes, and cannot copy the compiled program.
        return {field.name: getattr(self, field.name) for field in fields(self)}

    @property
    def _is_of_table(self) -> bool:
        columns = self.metadata.get("columns")
        return isinstance(columns, dict) and "described" in columns and "label" in self.metadata

    def _import_estimator(self) -> ModuleType:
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
        exported = self._load_program()
        (_, inputs), _ = jax.tree.unflatten(exported.in_tree, map(make_shape, exported.in_avals))
        return inputs

    @cached_property
    def _call(self) -> Callable[..., PyTree]:
        return jax.jit(self._load_program().call)

    def _load_program(self) -> jax.export.Exported:
        if not self.program:
            raise Refused(
                "the task has no predict or no example, or predict depends on the number of examples; write "
                "jd.tasks.Task(..., predict=lambda params, inputs: model.apply(params, inputs), "
                "example=inputs[:1]) and start the run again, which repeats no step, or use the "
                "parameters: jaxdist export RUN --to model.safetensors"
            )
        return load_program(self.program)

    @under_any_mesh
    def bound_program(self) -> bytes:
        """The program with the parameters as constants, in the portable format of `jax.export`."""
        exported = self._load_program()
        data = jax.device_get([*self.data])

        def bound(inputs: PyTree) -> PyTree:
            return exported.call(data, inputs)

        return serialize_function(bound, self._input_shapes)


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
