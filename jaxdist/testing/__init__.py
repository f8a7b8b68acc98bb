"""Conformance checks for any algorithm, including your own."""

from jaxdist.testing.conformance import check
from jaxdist.testing.report import Held, LawBroken, Report

__all__ = ["Held", "LawBroken", "Report", "check"]
