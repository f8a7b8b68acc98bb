"""Lets `jd.train` resume a run of an earlier data version, although its task was made with the newest."""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any

from jaxdist.errors import Refused
from jaxdist.tasks.base import Task
from jaxdist.utils import data_versions


def support_stored_runs[**Arguments](
    make_task: Callable[Arguments, Task],
) -> Callable[Arguments, Task]:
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
        return task._replace(for_stored_run=_Rebuilder(build, task, max(corrections)))

    return make


def restore_task(task: Task, version: int | None) -> Task:
    """The task with the data of a stored run's version. None stands for a new run."""
    rebuild = task.for_stored_run
    if rebuild is None or version is None:
        return task
    if isinstance(rebuild, _Rebuilder):
        return rebuild(task, version)
    return rebuild(task) if version == data_versions.FIRST else task


def _make_repeatable(argument: Any) -> Any:
    return list(argument) if isinstance(argument, Iterator) else argument


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class _Rebuilder:
    """Builds a task with an earlier version, and keeps the fields that the user has replaced since.

    Attributes:
      build: makes the task again.
      original: the task that it has made with the newest version.
      same_since: the first version that gives the same data as the newest.
    """

    build: Callable[[], Task]
    original: Task
    same_since: int

    def __call__(self, task: Task, version: int = data_versions.FIRST) -> Task:
        if version >= self.same_since:
            return task

        fields = task._replace(for_stored_run=None)._asdict()
        replaced = {name: x for name, x in fields.items() if x is not getattr(self.original, name)}
        if replaced.keys() & {"stream", "evaluations"}:
            raise Refused(
                f"this run began with jaxdist {data_versions.RELEASES[version]} or earlier, which read other "
                f"data from these files: to resume it, set {data_versions.VARIABLE}={version}; or choose "
                "another folder"
            )
        with data_versions.use_version(version):
            return self.build()._replace(**replaced)
