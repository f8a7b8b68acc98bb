"""Lets `jd.train` resume a run of the first data version, although its task was made with the newest."""

import functools
from collections.abc import Callable, Iterator
from typing import Any, ParamSpec

from jaxdist.errors import Refused
from jaxdist.tasks.base import Task
from jaxdist.utils import data_versions

Arguments = ParamSpec("Arguments")


def support_stored_runs(make_task: Callable[Arguments, Task]) -> Callable[Arguments, Task]:
    """Decorates a function so that its task has `for_stored_run` if the versions give different data."""

    @functools.wraps(make_task)
    def make(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Task:
        options = {name: _make_repeatable(value) for name, value in kwargs.items()}
        build: Callable[..., Task] = make_task
        build = functools.partial(build, *map(_make_repeatable, args), **options)
        with data_versions.record_corrections() as corrections:
            task = build()
        if not corrections:
            return task
        return task._replace(for_stored_run=functools.partial(_rebuild_task, build, task))

    return make


def _make_repeatable(argument: Any) -> Any:
    return list(argument) if isinstance(argument, Iterator) else argument


def _rebuild_task(build: Callable[[], Task], original: Task, task: Task) -> Task:
    """Builds a task with the first version, and keeps the fields that the user has replaced since."""
    fields = task._replace(for_stored_run=None)._asdict()
    replaced = {name: x for name, x in fields.items() if x is not getattr(original, name)}
    if replaced.keys() & {"stream", "evaluations"}:
        raise Refused(
            "this run began with jaxdist 0.4 or earlier, which read other data from these files: to resume "
            f"it, set {data_versions.VARIABLE}={data_versions.FIRST}; or choose another folder"
        )
    with data_versions.use_version(data_versions.FIRST):
        return build()._replace(**replaced)
