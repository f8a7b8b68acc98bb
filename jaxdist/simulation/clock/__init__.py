"""Simulated compute times: exact and reproducible, computed inside the compiled step."""

from jaxdist.simulation.clock.base import Clock as Clock
from jaxdist.simulation.clock.base import Tick as Tick
from jaxdist.simulation.clock.base import Times as Times
from jaxdist.simulation.clock.base import duration as duration
from jaxdist.simulation.clock.base import later as later
from jaxdist.simulation.clock.durations import constant as constant
from jaxdist.simulation.clock.durations import exponential_tail as exponential_tail
from jaxdist.simulation.clock.durations import lognormal as lognormal
from jaxdist.simulation.clock.durations import periodic_straggler as periodic_straggler
from jaxdist.simulation.clock.durations import speeds as speeds
from jaxdist.simulation.clock.traces import failures as failures
from jaxdist.simulation.clock.traces import pauses as pauses
from jaxdist.simulation.clock.traces import recorded as recorded
from jaxdist.simulation.clock.traces import with_messages as with_messages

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
