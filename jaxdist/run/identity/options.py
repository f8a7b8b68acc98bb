"""Describes the experiment of a script, in the place where a config has its options."""

from typing import Any

import jax
import jax.numpy as jnp

from jaxdist.adapter.split_model import SplitModel, make_other_views, merge
from jaxdist.jaxprs.digests import describe_shapes
from jaxdist.run.config.config_file import Config
from jaxdist.run.experiment import Experiment, model_shapes
from jaxdist.run.identity import handshake
from jaxdist.run.record.as_json import as_json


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
    joint = experiment.joint
    return {
        "algorithm": experiment.algorithm.name,
        "steps": experiment.steps,
        "workers": experiment.workers,
        "seed": experiment.seed,
        "evaluate_every": experiment.evaluate_every,
        "steps_per_call": experiment.steps_per_call,
        "resident": bool(experiment.resident),
        "stop": as_json(experiment.stop),
        "execution": as_json(experiment.execution),
        "parameters": describe_shapes(model_shapes(experiment)),
        "data": handshake.data_fingerprint(task.stream),
        "evaluations": [*task.evaluations],
        "joint": joint and {"job": joint.site, "jobs": joint.sites},
        "privacy": experiment.privacy and {"clip_norm": experiment.privacy.clip_norm},
    }


def upgrade_signature(then: dict[str, Any], config: Config) -> dict[str, Any]:
    """Upgrades a `signature` that an earlier release recorded in another form, if it matches the experiment.

    They recorded the hash of the whole first batch, and overlooked plain arrays in NNX modules.
    """
    experiment, now = config.experiment, config.keywords
    then = {"resident": False} | then
    recorded, stream = then.get("parameters", now["parameters"]), experiment.task.stream
    if recorded != now["parameters"] and recorded in _other_descriptions(experiment):
        then = then | {"parameters": now["parameters"]}
    if then.get("data") == now["data"] or not handshake.is_hash_of_whole_batch(
        then.get("data"), stream
    ):
        return then
    return then | {"data": now["data"]}


def _other_descriptions(experiment: Experiment) -> list[str]:
    """Describes the shapes of a model as they were recorded if its arrays had other roles."""
    params = model_shapes(experiment)
    forms: list[Any] = [*make_other_views(params)]
    if isinstance(params, SplitModel) and not params.layout.structure.has_cycle:
        # Release 0.2.0 trained the Python floats of Equinox modules, and each path of a tied array.
        numbers = jax.tree.map(
            lambda x: jnp.asarray(x) if isinstance(x, float) else x, merge(params)
        )
        forms.append(jax.tree.map(lambda x: x if hasattr(x, "dtype") else None, numbers))
    return [*map(describe_shapes, forms), *_without_plain_arrays(params)]


def _without_plain_arrays(params: Any) -> list[str]:
    """Describes a model's shapes without its plain NNX arrays, in both the split and the merged form."""
    if not isinstance(params, SplitModel) or not any(x.is_plain for x in params.layout.entries):
        return []
    pairs = zip(params.layout.entries, params.arrays, strict=True)
    rest = params.layout.build([None if entry.is_plain else x for entry, x in pairs])
    return [
        describe_shapes(rest),
        *([] if params.layout.structure.has_cycle else [describe_shapes(merge(rest))]),
    ]
