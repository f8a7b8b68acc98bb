"""`jd.train`: trains an experiment that was built in a script or a notebook, without a config file."""

import contextlib
import dataclasses
import os
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import SplitModel, merge, other_views
from jaxdist.any_mesh import under_any_mesh
from jaxdist.data import ProcessLocal
from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator, signals
from jaxdist.run.config.config_file import Config, of_this_site
from jaxdist.run.entry import train as loop
from jaxdist.run.experiment import Experiment, model_shapes
from jaxdist.run.identity import handshake
from jaxdist.run.loop.outcome import Outcome
from jaxdist.run.record.as_json import as_json, shapes_text
from jaxdist.storage import home, paths
from jaxdist.type_aliases import Resume

# Fields that do not affect parameters or metrics: they may differ when a run resumes.
MONITORING = (
    "report_every",
    "save_every",
    "keep",
    "writers",
    "schedules",
    "profile",
    "peak_flops",
    "callbacks",
)


@under_any_mesh
def train(
    experiment: Experiment,
    workdir: str | os.PathLike[str],
    *,
    resume: Resume = "auto",
    say: Callable[[str], None] = print,
    log: Callable[[str], None] | None = None,
) -> Outcome:
    """Trains an experiment, or resumes it from the newest checkpoint in its folder. Ctrl-C saves and stops.

    SIGTERM, with which schedulers preempt a job, also saves and stops. The next call of `jd.train` or
    `jd.sweep` then ends the script.

    This is `jaxdist train CONFIG` for an `Experiment` built in a script or notebook. The folder has the same
    files: call `jd.train` again to resume a killed run, and compare runs with `jaxdist compare`. Two things
    differ: there is no watchdog, since it would end the process of a notebook, and `jaxdist eval` shows the
    recorded evaluation, unless it gets a config (`--config FILE`).

    With more `steps` a run continues in its folder; a schedule that depends on them jumps there. A folder
    that holds another experiment is rejected. The comparison covers the name of the algorithm, all numbers
    and strings in the experiment, the shapes of the parameters, the first batch of worker 0, and the names of
    the evaluations. A run resumes with another loss or another learning rate, but it announces the change,
    and records it with its step in `experiment.json`.

    With several processes, all call this function after `jd.processes.initialize()`.

    Args:
      experiment: the experiment to train.
      workdir: the run's folder, created if missing; or a URL, see `jaxdist train --workdir`.
      resume: `"must"` rejects a folder without a checkpoint, `"never"` a folder with one.
      say: the earlier name of `log`.
      log: called with each message for the user, on the first process. By default they are printed.

    Returns:
      An `Outcome`: the last step, whether the run is finished, and the newest record with an evaluation. A
      notebook shows it as a plot of the run's metrics.

    Raises:
      Refused: the folder holds another experiment or is in use, or the first batch is not fit for training.
        Nothing was changed.
      NotFinite: a loss, a gradient or a parameter is not finite. Earlier checkpoints are kept.

    Example:
      >>> import tempfile, jaxdist as jd, optax
      >>> experiment = jd.Experiment(
      ...     algorithm=jd.all_reduce(optax.sgd(0.1)), task=jd.tasks.digits(4), steps=2, workers=4
      ... )
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     outcome = jd.train(experiment, folder, log=lambda line: None)
      >>> outcome.step, outcome.finished
      (2, True)
    """
    if not isinstance(experiment, Experiment):
        raise Refused(
            f"jd.train was given a {type(experiment).__name__}: expected a jd.Experiment; a config file "
            "defines a function that returns one: write jd.train(experiment(), workdir)"
        )
    first = coordinator.is_first()
    log = (log or say) if first else lambda line: None
    signals.check_not_stopped(log)
    home.check_current()
    # Restores the working directory: a function of the task that changes it must not move the run's folder.
    with contextlib.chdir("."):
        config = as_config(of_this_site(experiment))
        handshake.compare_processes("run", lambda: handshake.facts_of_run(config))
    outcome = loop.train(config, paths.folder(workdir), resume=resume, log=log)
    # The first process writes last, and the others may read `outcome.model` next.
    barriers.wait_for_all("end", outcome.step, folder=paths.folder(workdir))
    if not outcome.finished:
        log(
            f"stopped after step {outcome.step} of {experiment.steps}: the same call resumes the run"
        )
    return outcome


def as_config(experiment: Experiment) -> Config:
    """Wraps an experiment without a config file in a `Config`."""
    facts = signature(experiment)

    def renewed(then: dict[str, Any]) -> dict[str, Any]:
        """Upgrades the facts that earlier releases recorded in another form, if they match this experiment.

        They recorded the hash of the whole first batch, and overlooked plain arrays in NNX modules.
        """
        recorded = then.get("parameters", facts["parameters"])
        if recorded != facts["parameters"] and recorded in _other_descriptions(experiment):
            then = {**then, "parameters": facts["parameters"]}
        stream = experiment.task.stream
        known = then.get("data") == facts["data"] or isinstance(stream, ProcessLocal)
        if known or then.get("data") != handshake.fingerprint(stream.batch(0)):
            return then
        return {**then, "data": facts["data"]}

    return Config(
        experiment, facts, source="", path=None, modules={}, renewed=renewed, stop=experiment.stop
    )


def _other_descriptions(experiment: Experiment) -> list[str]:
    """Describes the shapes of a model as they were recorded if its arrays had other roles."""
    params = model_shapes(experiment)
    forms: list[Any] = [*other_views(params)]
    if isinstance(params, SplitModel) and not params.layout.structure.has_cycle:
        # Release 0.2.0 trained the Python floats of Equinox modules, and each path of a tied array.
        numbers = jax.tree.map(
            lambda x: jnp.asarray(x) if isinstance(x, float) else x, merge(params)
        )
        forms.append(jax.tree.map(lambda x: x if hasattr(x, "dtype") else None, numbers))
    return [*map(shapes_text, forms), *_without_plain_arrays(params)]


def _without_plain_arrays(params: Any) -> list[str]:
    """Describes a model's shapes without its plain NNX arrays, in both the split and the merged form."""
    if not isinstance(params, SplitModel) or not any(x.is_plain for x in params.layout.entries):
        return []
    pairs = zip(params.layout.entries, params.arrays, strict=True)
    rest = params.layout.of([None if entry.is_plain else x for entry, x in pairs])
    return [
        shapes_text(rest),
        *([] if params.layout.structure.has_cycle else [shapes_text(merge(rest))]),
    ]


def signature(experiment: Experiment) -> dict[str, Any]:
    """The recorded description of an experiment, as JSON; functions are represented by their names.

    >>> import jaxdist as jd, optax
    >>> task = jd.tasks.digits(4)
    >>> rule = jd.local_sgd(optax.sgd(0.1), period=8)
    >>> facts = signature(jd.Experiment(algorithm=rule, task=task, steps=9, workers=4))
    >>> facts["algorithm"], facts["steps"], facts["evaluations"]
    ('local_sgd', 9, ['test'])
    """
    task = experiment.task
    names = [field.name for field in dataclasses.fields(experiment)]
    left = [name for name in names if name not in ("algorithm", "task", "joint", *MONITORING)]
    joint = experiment.joint
    return {
        "algorithm": experiment.algorithm.name,
        **{name: as_json(getattr(experiment, name)) for name in left},
        "parameters": shapes_text(model_shapes(experiment)),
        "data": handshake.data_fingerprint(task.stream),
        "evaluations": [*task.evaluations],
        # The folder may move, and the deadline may change.
        "joint": joint and {"job": joint.site, "jobs": joint.sites},
    }
