"""The type aliases that several packages share; imports nothing heavy."""

import os
from collections.abc import Callable
from typing import Any

PyTree = Any
# The parameters of a model: a pytree of arrays.
Params = Any
# An optax schedule, which maps a step to a value.
Schedule = Callable[[Any], Any]
StrPath = str | os.PathLike[str]
# Shows one message to the user.
Log = Callable[[str], None]
