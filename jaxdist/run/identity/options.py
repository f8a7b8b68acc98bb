"""Compares the options of a config, or the description of a script's experiment, with a run's record."""

import dataclasses
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import SplitModel, merge, other_views
from jaxdist.data import ProcessLocal
from jaxdist.errors import Refused
from jaxdist.processes import barriers, coordinator
from jaxdist.run.config.command_line import aliases
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import Experiment, model_shapes
from jaxdist.run.identity import handshake
from jaxdist.run.identity.policies import PASSED_ON, allows, differences
from jaxdist.run.record import config_diff, extend_run, provenance, run_folder
from jaxdist.run.record.as_json import as_json, shapes_text, with_defaults
from jaxdist.type_aliases import Log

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


def checked_record(config: Config, folder: Path, log: Log = lambda line: None) -> dict[str, Any]:
    """Rejects a folder that holds a run with other options, and logs the changes that are allowed.

    Returns:
      The record of the run; empty if there is none yet, and in all processes but the first.
    """
    with barriers.refusing_together("check"):
        if not coordinator.is_first():  # It could see files that the first has written since.
            return {}
        if record := run_folder.existing_record(folder, near=[config.path, config.keywords]):
            is_same = config_diff.same_source(record["source"], config.source)
            _check_source(config, folder, record, is_same)
            _check_options(config, folder, record)
            now = {
                # An edited config is compared by its fingerprint instead.
                "source": config.source if is_same else record["source"],
                "modules": config.modules,
                "versions": run_folder.environment_versions(),
                "processes": coordinator.rank_and_size()[1],
            }
            if lines := provenance.changed(record, now):
                log(f"changed since {folder} was created: {'; '.join(lines)}")
        return record


def _check_source(config: Config, folder: Path, record: run_folder.Record, is_same: bool) -> None:
    if bool(record["source"]) != bool(config.source):
        made = f"a run of {record['config']}" if record["source"] else "a run of jd.train"
        raise Refused(f"--workdir {folder} holds {made}: resume that run, or choose another folder")
    if not is_same and not isinstance(record.get(run_folder.FINGERPRINT), dict):
        raise Refused(
            f"--workdir {folder} holds a run of {record['config']}, which has changed since then "
            f"({config_diff.difference(record['source'], config.source)}): restore the config from "
            f"{run_folder.SOURCE} in that folder, or start a new run from its checkpoint: --workdir NEW "
            f"--init-from {folder}. After one start with the restored config, edits that do not affect this "
            "run are accepted"
        )


def _check_options(config: Config, folder: Path, record: run_folder.Record) -> None:
    experiment, now = config.experiment, config.keywords
    then = record["keywords"] if config.source else _upgraded(record["keywords"], config)
    then = with_defaults(then, experiment, now)
    fields: dict[str, Any] = {"fsdp": dict(experiment.execution.model_axes).get("fsdp", 1)}
    fields |= (as_json(experiment.joint) or {}) | (as_json(experiment.privacy) or {})
    fields |= {"steps": experiment.steps} if extend_run.recorded_steps(record, now) else {}
    free = {x for x in fields if allows("options", x, PASSED_ON) and fields[x] == now.get(x)}
    if not (names := sorted({*differences("options", then, now)} - free)):
        return
    flags = {x: aliases(now).get(x, x) for x in names}
    difference = ", ".join(
        # The keywords of a config file are flags; those of `jd.train` describe an experiment.
        (f"--{flags[x].replace('_', '-')} is " if config.source else f"{x}=")
        + f"{then.get(x)!r} there and {now.get(x)!r} here"
        for x in names
    )
    if names == ["steps"] and extend_run.recorded_steps({"keywords": now}, then):
        raise Refused(
            f"--workdir {folder} holds a longer run ({difference}): write {then['steps']} steps or more, as "
            f"by --steps {then['steps']}, or choose another folder"
        )
    raise Refused(
        f"--workdir {folder} holds another experiment ({difference}): "
        + bool(config.source) * f"resume it with the recorded {' and '.join(flags.values())}, "
        + "choose another folder"
        + (experiment.privacy is None)
        * f", or start a new run from its checkpoint: --workdir NEW --init-from {folder}"
    )


def as_config(experiment: Experiment) -> Config:
    """Wraps an experiment without a config file in a `Config`."""
    return Config(experiment, signature(experiment), "", None, {}, stop=experiment.stop)


def signature(experiment: Experiment) -> dict[str, Any]:
    """The recorded description of an experiment, as JSON; functions are represented by their names.

    >>> import jaxdist as jd, optax
    >>> task = jd.tasks.digits(4)
    >>> algorithm = jd.local_sgd(optax.sgd(0.1), period=8)
    >>> facts = signature(jd.Experiment(algorithm=algorithm, task=task, steps=9, workers=4))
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
        "privacy": experiment.privacy and {"clip_norm": experiment.privacy.clip_norm},
    }


def _upgraded(then: dict[str, Any], config: Config) -> dict[str, Any]:
    """Upgrades a `signature` that an earlier release recorded in another form, if it matches the experiment.

    They recorded the hash of the whole first batch, and overlooked plain arrays in NNX modules.
    """
    experiment, now = config.experiment, config.keywords
    recorded, stream = then.get("parameters", now["parameters"]), experiment.task.stream
    if recorded != now["parameters"] and recorded in _other_descriptions(experiment):
        then = then | {"parameters": now["parameters"]}
    known = then.get("data") == now["data"] or isinstance(stream, ProcessLocal)
    if known or then.get("data") != handshake.fingerprint(stream.batch(0)):
        return then
    return then | {"data": now["data"]}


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
