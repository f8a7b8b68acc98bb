"""Tabular data: reads tables from files of many formats, and converts them to the inputs of a model."""

from jaxdist.tasks.tables.columns import Columns, Feature
from jaxdist.tasks.tables.label import Label
from jaxdist.tasks.tables.predicting import predictions

__all__ = ["Columns", "Feature", "Label", "predictions"]
