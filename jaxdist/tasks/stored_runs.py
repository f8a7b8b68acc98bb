"""Lets a run keep its files and its held-out examples, although a task is made before its run is known."""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any

from jaxdist.tasks.base import Site, Task
from jaxdist.utils.data_choices import Choices, repeat_choices


def support_stored_runs[**Arguments](
    make_task: Callable[Arguments, Task],
) -> Callable[Arguments, Task]:
    """Decorates a function that reads a user's files, so that its task has `for_stored_run`."""

    @functools.wraps(make_task)
    def make(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Task:
        options = {name: _make_repeatable(value) for name, value in kwargs.items()}
        build: Callable[..., Task] = make_task
        return _build_task(functools.partial(build, *map(_make_repeatable, args), **options), {})

    return make


def get_choices(task: Task) -> Choices:
    """The files and the held-out examples that were chosen for a task."""
    rebuild = task.for_stored_run
    return rebuild.choices if isinstance(rebuild, _Rebuilder) else {}


def _make_repeatable(argument: Any) -> Any:
    return list(argument) if isinstance(argument, Iterator) else argument


def _build_task(build: Callable[[], Task], stored: Choices) -> Task:
    with repeat_choices(stored) as choices:
        task = build()
    if task.for_site and stored:  # A site reads its files once more.
        task = task._replace(for_site=functools.partial(_fit_site, task.for_site, stored))
    return task._replace(for_stored_run=_Rebuilder(build, task, choices))


def _fit_site(
    for_site: Callable[[Task, Site], Task], stored: Choices, task: Task, site: Site
) -> Task:
    with repeat_choices(stored):
        return for_site(task, site)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class _Rebuilder:
    """Builds a task with the choices of a stored run, and keeps the fields that the user has replaced since.

    Attributes:
      build: makes the task again.
      original: the task that it has made.
      choices: those of that task.
    """

    build: Callable[[], Task]
    original: Task
    choices: Choices

    def __call__(self, task: Task, stored: Choices) -> Task:
        if all(stored.get(key, choice) == choice for key, choice in self.choices.items()):
            return task

        fields = task._replace(for_stored_run=None)._asdict()
        replaced = {name: x for name, x in fields.items() if x is not getattr(self.original, name)}
        if replaced.keys() & {"stream", "evaluations"}:
            return task  # These hold today's split, which the run's fingerprint then reports.
        return _build_task(self.build, stored)._replace(**replaced)
