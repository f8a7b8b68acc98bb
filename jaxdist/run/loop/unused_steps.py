"""Counts the last steps of a run that never reach its model, because no outer step follows them."""

from typing import Any

from jaxdist.run.experiment import Experiment
from jaxdist.run.record.run_folder import UNUSED_STEPS, WARNINGS, Record
from jaxdist.run.record.run_warnings import read_warnings

_PHRASE = "steps never reach the model"


def count_unused_steps(experiment: Experiment) -> int:
    """The steps after the last one at which the readout has taken in the workers' progress."""
    return experiment.steps % experiment.algorithm.features.readout_period


def describe_unused_steps(experiment: Experiment) -> str:
    """A warning that counts the unused steps; empty if there are none."""
    steps = experiment.steps
    period = experiment.algorithm.features.readout_period
    count = count_unused_steps(experiment)
    if not count:
        return ""
    if count == steps:
        problem = f"all {steps:,} {_PHRASE}, which stays untrained"
    else:
        problem = f"the last {count:,} of {steps:,} {_PHRASE}"
    return (
        f"{problem}, because {experiment.algorithm.name} updates it only every {period:,} steps; write "
        f"steps={steps - count + period}, or a period that divides the steps"
    )


def renew_unused_steps(experiment: Experiment, record: Record) -> dict[str, Any]:
    """The fields of a record to replace. The steps that a shorter run has left unused do count now."""
    count = count_unused_steps(experiment)
    if not count and not record.get(UNUSED_STEPS):
        return {}
    warnings = [message for message in read_warnings(record) if _PHRASE not in message]
    return {UNUSED_STEPS: count, WARNINGS: warnings}
