"""The task of a site with the encoding of its inputs on which all sites have agreed; see `Task.for_site`."""

import dataclasses
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jaxdist import data, limits
from jaxdist.errors import Refused
from jaxdist.joint.agreement import SUMMARIES
from jaxdist.joint.summaries import Agreed
from jaxdist.run.experiment import Experiment
from jaxdist.storage import paths
from jaxdist.tasks.base import Site


def is_fitted(experiment: Experiment) -> bool:
    """Whether this is a site with data of its own, whose task fits its inputs to those of all sites."""
    task = experiment.task
    has_own_data = isinstance(task.stream, data.ProcessLocal)
    return experiment.joint is not None and has_own_data and task.for_site is not None


def fitted_by(experiment: Experiment, exchange: Callable[[str, Any], dict[str, Any]]) -> Experiment:
    """The share of a site, with the task that an exchange gives; see `Site`."""
    joint, task = experiment.joint, experiment.task
    assert joint is not None, "see is_fitted"
    assert task.for_site is not None

    def by_number(name: str, value: Any) -> dict[int, Any]:
        return {int(job): x for job, x in exchange(name, value).items()}

    fitted = task.for_site(task, Site(joint.job, joint.jobs, by_number))
    return dataclasses.replace(experiment, task=fitted._replace(for_site=None))


def fitted(experiment: Experiment, agreed: Agreed) -> Experiment:
    """The share of a site with the encoding of some summaries; the same experiment if there are none."""
    if not agreed or not is_fitted(experiment):
        return experiment

    def known(name: str, value: Any) -> dict[str, Any]:
        if name not in agreed:
            raise Refused(
                f"this site needs the {name} of the others, which have not exchanged them: start all sites "
                "with the same options, or choose another folder"
            )
        return agreed[name]

    return fitted_by(experiment, known)


def stored(folder: Path) -> Agreed:
    """The summaries with which a run has begun; empty if it has none."""
    try:
        agreed = limits.parsed_json(paths.read(folder / SUMMARIES), folder / SUMMARIES)
    except FileNotFoundError:
        return {}
    except ValueError:
        agreed = None
    if not isinstance(agreed, dict):
        raise Refused(f"{folder / SUMMARIES} is damaged: copy it from the run of another site")
    return agreed


def store(folder: Path, agreed: Agreed) -> None:
    """Writes the summaries to a run, whose config then gives the same task without the other sites."""
    paths.replace(folder / SUMMARIES, json.dumps(agreed))
