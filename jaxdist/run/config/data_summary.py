"""The summary that a run prints of how its data files were read."""

from collections.abc import Collection

from jaxdist.run.config.flag_names import as_flags
from jaxdist.tasks.base import Task
from jaxdist.utils import terminal

MOST = 20


def lines(task: Task, options: Collection[str] = (), most: int = MOST) -> list[str]:
    """The first lines of `Task.read`, in which control characters are escaped.

    Suggested arguments are shown as flags if they are among the `options` of the config.

    >>> from types import SimpleNamespace
    >>> lines(SimpleNamespace(read=[f"x{i}: numbers" for i in range(30)]))[-2:]
    ['x19: numbers', 'and 10 more']
    """
    more = len(task.read) - most
    last = [f"and {more:,} more"] if more > 0 else []
    return [*(terminal.printable(as_flags(line, options)) for line in task.read[:most]), *last]


def epochs(task: Task, steps: int) -> str:
    """How many times a run will see its training data; empty if the task does not tell.

    >>> from types import SimpleNamespace
    >>> epochs(SimpleNamespace(epoch_steps=[2.125]), 300)
    'in 300 steps the model sees the training data 141 times'
    """
    counts = [steps / each for each in task.epoch_steps]
    times = " and ".join(f"{x:,.0f}" if x >= 100 else f"{x:.3g}" for x in counts)
    what = "data sets" if counts[1:] else "training data"
    return times and f"in {steps:,} steps the model sees the {what} {times} times"
