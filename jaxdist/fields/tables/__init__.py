"""Tabular data: reads tables from files of many formats, and converts them to the inputs of a model."""

from jaxdist.fields.tables.columns import Columns as Columns
from jaxdist.fields.tables.columns import Feature as Feature
from jaxdist.fields.tables.label import Label as Label
from jaxdist.fields.tables.predicting import predictions as predictions
