"""Finds the steps of a run that never reach its model, such as those after the last outer step."""

from typing import Any

import jax.numpy as jnp

from jaxdist.algorithms.base import State
from jaxdist.algorithms.optax_tools.accumulation import pending_counts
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
    warnings = [message for message in read_warnings(record) if _PHRASE not in message]
    if not count and warnings == read_warnings(record) and not record.get(UNUSED_STEPS):
        return {}
    return {UNUSED_STEPS: count, WARNINGS: warnings}


def describe_pending_gradients(state: State) -> str:
    """A warning if a final state has gradients that optax has not applied yet; otherwise empty."""
    pending = max((int(jnp.max(count)) for count in pending_counts(state)), default=0)
    if not pending:
        return ""
    return (
        f"the last {pending:,} {_PHRASE}, because the optimizer has only accumulated their gradients; train "
        "for a multiple of its interval"
    )
