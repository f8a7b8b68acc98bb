"""Reads the communication, FLOPs and memory of a step from its program."""

from jaxdist.audit.inspection import Inspection as Inspection
from jaxdist.audit.inspection import inspect as inspect
from jaxdist.audit.inspection import table as table
from jaxdist.audit.stablehlo import Collective as Collective
from jaxdist.audit.stablehlo import bytes_by_branch as bytes_by_branch
from jaxdist.audit.stablehlo import collectives as collectives
from jaxdist.audit.traffic import Transfer as Transfer

__all__ = [
    "Collective",
    "Inspection",
    "Transfer",
    "bytes_by_branch",
    "collectives",
    "inspect",
    "table",
]
