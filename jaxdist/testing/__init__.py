"""Conformance checks for any algorithm, including your own."""

from jaxdist.testing.conformance import check as check
from jaxdist.testing.report import Held as Held
from jaxdist.testing.report import LawBroken as LawBroken
from jaxdist.testing.report import Report as Report

__all__ = ["Held", "LawBroken", "Report", "check"]
