"""Gives the model of a table the methods of a scikit-learn estimator; `jd.load_model` offers them."""

import sys
from typing import Any

import jax
import numpy as np

from jaxdist.data.readers import table_files
from jaxdist.errors import Refused
from jaxdist.tasks.tables import predicting
from jaxdist.tasks.tables.columns import FARTHEST
from jaxdist.tasks.tables.label import Label, probabilities
from jaxdist.tasks.tables.label_values import has_integer_classes
from jaxdist.tasks.tables.predicting import Model
from jaxdist.utils.result_warnings import warn


def list_classes(model: Model) -> np.ndarray:
    """The labels as the training data have them, sorted, as scikit-learn's `classes_`."""
    values = _read_label_values(model)
    return values[_sort_classes(values)]


def list_features(model: Model) -> np.ndarray:
    """The names of the columns that a model reads, as scikit-learn's `feature_names_in_`."""
    return np.array([column["name"] for column in model.metadata["columns"]["described"]], object)


def make_tags(model: Model) -> Any:
    """The tags by which scikit-learn, which alone asks for them, tells a classifier from a regressor."""
    utils = sys.modules["sklearn.utils"]
    is_classifier = bool(model.metadata["label"]["classes"])
    return utils.Tags(
        estimator_type="classifier" if is_classifier else "regressor",
        target_tags=utils.TargetTags(required=True),
        classifier_tags=utils.ClassifierTags() if is_classifier else None,
        regressor_tags=None if is_classifier else utils.RegressorTags(),
        input_tags=utils.InputTags(allow_nan=True, string=True, categorical=True),
    )


def predict_labels(model: Model, rows: Any) -> np.ndarray:
    """The label of each row, or its number."""
    label = Label.from_json(model.metadata["label"])
    outputs = _compute_outputs(model, rows)
    if not label.classes:
        return outputs
    return _read_label_values(model)[probabilities(outputs).argmax(-1)]


def predict_probabilities(model: Model, rows: Any) -> np.ndarray:
    """The probabilities `[rows, classes]`, in the order of `list_classes`."""
    order = _sort_classes(_read_label_values(model))
    return probabilities(_compute_outputs(model, rows))[:, order]


def compute_score(model: Model, rows: Any, labels: Any, weights: Any) -> float:
    """The accuracy of the predicted classes, or the R² of the predicted numbers."""
    predicted = predict_labels(model, rows)
    truth = np.asarray(labels)
    if truth.shape != predicted.shape:
        raise Refused(
            f"the labels have shape {truth.shape}: expected {predicted.shape}, one for each row"
        )
    if not model.metadata["label"]["classes"]:
        squared_error = np.average((predicted - truth) ** 2, weights=weights)
        variance = np.average((truth - np.average(truth, weights=weights)) ** 2, weights=weights)
        return float(1 - squared_error / variance)

    classes = list_classes(model).tolist()
    if set(truth.tolist()).isdisjoint(classes):
        raise Refused(
            f"the labels, such as {truth.tolist()[0]!r}, are none of the model's classes, {classes[:8]}"
        )
    return float(np.average(predicted == truth, weights=weights))


def check_encoded(inputs: np.ndarray | jax.Array) -> None:
    """Rejects an array that cannot be the result of the model's encoding, such as `frame.to_numpy()`."""
    if not isinstance(inputs, np.ndarray) or not inputs.size:
        return
    if inputs.dtype != np.float32 or np.abs(inputs).max() > FARTHEST:
        raise Refused(
            "predict takes an array for rows that are scaled and encoded already, as float32 between "
            f"{-FARTHEST:g} and {FARTHEST:g}; for raw values, pass the data frame, with its column names"
        )


def _compute_outputs(model: Model, rows: Any) -> np.ndarray:
    """The model's output for every row; one warning summarizes the rows with a problem."""
    if _lacks_names(rows):
        raise Refused(
            "the rows are an array or lists, whose columns have no names: expected a data frame; write "
            "pandas.DataFrame(rows, columns=model.feature_names_in_), if they are in that order"
        )
    if getattr(rows, "ndim", None) == 1 and hasattr(rows, "to_dict"):  # One row of a pandas frame.
        rows = rows.to_dict()
    columns = predicting.columns_of(model, decimal=None, day_first=None)
    names = [feature.name for feature in columns.described]

    outputs = []
    problems = []
    for sheet in table_files.read(rows, names, keep_empty_rows=True):
        missing_heads = predicting.missing_branches(model, sheet.name, sheet.columns)
        if missing_heads:
            raise Refused(f"{missing_heads}; write jd.load_model(RUN, worker=...) for one head")
        sheet_outputs, remarks = predicting.predicted(model, columns, sheet)
        outputs += sheet_outputs
        problems += [(sheet, row, remark) for row, remark in enumerate(remarks) if remark]

    if problems:
        sheet, row, remark = problems[0]
        warn(
            f"{len(problems):,} of {len(outputs):,} rows have a problem, such as {sheet.place(row)}: "
            f"{remark}; jd.data.tables.predictions(model, rows) lists them all"
        )
    return np.array(outputs, np.float64)


def _lacks_names(rows: Any) -> bool:
    if isinstance(rows, list | tuple) and rows:
        return isinstance(rows[0], list | tuple | np.ndarray | int | float)
    return isinstance(rows, np.ndarray | jax.Array)


def _read_label_values(model: Model) -> np.ndarray:
    """The label of each class, in the order of the model's outputs."""
    label = Label.from_json(model.metadata["label"])
    if not label.classes:
        raise Refused(f"{label.name} is a number, which has no classes; write model.predict(rows)")
    values = model.metadata["label"].get("values") or _name_earlier_classes(label)
    has_one_type = len({type(value) for value in values}) == 1
    # Strings are objects, as in pandas and scikit-learn.
    is_numeric = has_one_type and not isinstance(values[0], str)
    return np.array(values, None if is_numeric else object)


def _name_earlier_classes(label: Label) -> list[Any]:
    """The labels of a model of jaxdist 0.4 or earlier, which stored only the names of the classes."""
    if has_integer_classes(label):
        return [int(name) for name in label.classes]
    if label.classes == ("no", "yes"):
        warn(
            f"this model does not record how its table wrote {label.name}, for example as True and False, "
            "because an earlier release has trained it; its labels are 'no' and 'yes'"
        )
    return list(label.classes)


def _sort_classes(values: np.ndarray) -> list[int]:
    """The order of scikit-learn, whose metrics take the second of two columns for the larger label."""
    labels = values.tolist()
    return sorted(range(len(labels)), key=lambda i: (isinstance(labels[i], str), labels[i]))
