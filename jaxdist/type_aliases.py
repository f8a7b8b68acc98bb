"""The type aliases that several packages share; imports nothing heavy."""

import os
from collections.abc import Callable, Mapping
from functools import partial
from types import CodeType
from typing import Any, Literal, Protocol

PyTree = Any
# The parameters of a model: a pytree of arrays.
Params = Any
# An optax schedule, which maps a step to a value.
Schedule = Callable[[Any], Any]
StrPath = str | os.PathLike[str]
# Shows one message to the user.
Log = Callable[[str], None]
# Whether a run may, must or must not resume from a checkpoint, replaces the run in its folder, or
# continues it with a change of its result.
Resume = Literal["auto", "must", "never", "overwrite", "force"]
# Whether a sweep rejects or replaces the runs whose experiment has changed.
SweepResume = Literal["auto", "overwrite"]
# The metrics of one step by their names, as in a line of metrics.jsonl.
MetricsRecord = Mapping[str, Any]

StopRequested = Callable[[], bool]


class Function[Result](Protocol):
    """A function that makes a model. A module can be called too, but has no code object."""

    __code__: CodeType

    def __call__(self, *args: Any, **kwargs: Any) -> Result:
        """Makes the model."""
        ...


# A Python number comes back as an array, so it leaves the type of the model open.
type ModelOrFunction[ModelT] = Function[ModelT] | partial[ModelT] | float | ModelT
