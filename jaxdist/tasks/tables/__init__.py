"""Tabular data: reads tables from files of many formats, and converts them to the inputs of a model."""

from jaxdist.tasks.tables.columns import Columns as Columns
from jaxdist.tasks.tables.columns import Feature as Feature
from jaxdist.tasks.tables.label import Label as Label
from jaxdist.tasks.tables.predicting import predictions as predictions

__all__ = ["Columns", "Feature", "Label", "predictions"]
