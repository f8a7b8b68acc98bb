"""Finds the steps of a run that would never reach its model."""

from typing import Any

import jax.numpy as jnp

from jaxdist.algorithms.base import State
from jaxdist.algorithms.local_updates import privacy
from jaxdist.algorithms.optax_tools.accumulation import pending_counts
from jaxdist.errors import Refused
from jaxdist.run.experiment import Experiment
from jaxdist.run.record.run_folder import WARNINGS, Record
from jaxdist.run.record.run_warnings import read_warnings
from jaxdist.utils.arguments import suggest_multiples

_PHRASE = "steps never reach the model"


def check_private_length(experiment: Experiment, state: State) -> None:
    """Rejects a private run that would end within a round. The state may be shapes."""
    steps = experiment.steps
    period = experiment.algorithm.features.round_steps
    is_private = experiment.privacy is not None or privacy.bounds(state.shared, state.local)
    if is_private and steps % period:
        raise Refused(
            f"steps={steps} is not a multiple of the {period} steps of a round, and a private run publishes "
            f"only the model of a whole round; write {suggest_multiples('steps', steps, period)}"
        )


def drop_outdated_warning(record: Record) -> dict[str, Any]:
    """The fields of a record to replace when its run continues, and so uses the steps that it had left."""
    warnings = [message for message in read_warnings(record) if _PHRASE not in message]
    return {} if warnings == read_warnings(record) else {WARNINGS: warnings}


def describe_pending_gradients(state: State) -> str:
    """A warning if a final state has gradients that optax has not applied yet; otherwise empty."""
    pending = max((int(jnp.max(count)) for count in pending_counts(state)), default=0)
    if not pending:
        return ""
    return (
        f"the last {pending:,} {_PHRASE}, because the optimizer has only accumulated their gradients; train "
        "for a multiple of its interval"
    )
