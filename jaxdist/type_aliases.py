"""The type aliases that several packages share; imports nothing heavy."""

import os
from collections.abc import Callable, Mapping
from typing import Any, Literal

PyTree = Any
# The parameters of a model: a pytree of arrays.
Params = Any
# An optax schedule, which maps a step to a value.
Schedule = Callable[[Any], Any]
StrPath = str | os.PathLike[str]
# Shows one message to the user.
Log = Callable[[str], None]
# Whether a run may, must or must not resume from a checkpoint, or replaces the run in its folder.
Resume = Literal["auto", "must", "never", "overwrite"]
# Whether a sweep rejects or replaces the runs whose experiment has changed.
SweepResume = Literal["auto", "overwrite"]
# The metrics of one step by their names, as in a line of metrics.jsonl.
MetricsRecord = Mapping[str, Any]

StopRequested = Callable[[], bool]
