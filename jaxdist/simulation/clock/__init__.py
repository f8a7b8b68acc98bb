"""Simulated compute times: exact and reproducible, computed inside the compiled step."""

from jaxdist.simulation.clock.base import Clock, Tick, Times, duration, later
from jaxdist.simulation.clock.durations import (
    constant,
    exponential_tail,
    lognormal,
    periodic_straggler,
    speeds,
)
from jaxdist.simulation.clock.traces import failures, pauses, recorded, with_messages

__all__ = [
    "Clock",
    "Tick",
    "Times",
    "constant",
    "duration",
    "exponential_tail",
    "failures",
    "later",
    "lognormal",
    "pauses",
    "periodic_straggler",
    "recorded",
    "speeds",
    "with_messages",
]
