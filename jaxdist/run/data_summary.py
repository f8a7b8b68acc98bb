"""The summary that a run prints of how its data files were read."""

from collections.abc import Collection

from jaxdist import terminal
from jaxdist.run.config.flag_names import as_flags
from jaxdist.tasks.base import Task

MOST = 20


def lines(task: Task, options: Collection[str] = ()) -> list[str]:
    """The first lines of `Task.read`, in which control characters are escaped.

    Suggested arguments are shown as flags if they are among the `options` of the config.

    >>> from types import SimpleNamespace
    >>> lines(SimpleNamespace(read=[f"x{i}: numbers" for i in range(30)]))[-2:]
    ['x19: numbers', 'and 10 more']
    """
    more = len(task.read) - MOST
    last = [f"and {more:,} more"] if more > 0 else []
    return [*(terminal.printable(as_flags(line, options)) for line in task.read[:MOST]), *last]
