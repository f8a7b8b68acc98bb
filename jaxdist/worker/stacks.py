"""Decides whether a worker stacks its small arrays, so that XLA compiles a function of them only once."""

from collections.abc import Sequence
from typing import Any

from jaxdist.utils.per_array import Stacks
from jaxdist.worker import layout, scope


def plan_stacks(arrays: Sequence[Any], *, is_allowed: bool = True) -> Stacks:
    """The stacks of some arrays or shapes. A program that is digested or stored has none."""
    # The devices of a worker find the layout of an array by its shape, which a stack would hide.
    return Stacks(arrays, is_allowed=is_allowed and scope.current().tuned and not layout.axes())
