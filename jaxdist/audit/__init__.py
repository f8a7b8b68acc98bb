"""Reads the communication, FLOPs and memory of a step from its program."""

from jaxdist.audit.inspection import Inspection, inspect, table
from jaxdist.audit.stablehlo import Collective, bytes_by_branch, collectives
from jaxdist.audit.traffic import Transfer

__all__ = [
    "Collective",
    "Inspection",
    "Transfer",
    "bytes_by_branch",
    "collectives",
    "inspect",
    "table",
]
