"""Detects likely mistakes in a user's loss. No compiled step depends on this package.

`watch_loss` takes notes while the loss is traced, and `find_mistakes` returns all findings. A detector that
is in doubt stays silent.
"""

from jaxdist.execution.detectors.batch_stats import find_dropped_statistics
from jaxdist.execution.detectors.findings import Finding as Finding
from jaxdist.execution.detectors.findings import TracedStep as TracedStep
from jaxdist.execution.detectors.lost_updates import find_lost_updates
from jaxdist.execution.detectors.lost_updates import watch_loss as watch_loss
from jaxdist.execution.detectors.mesh_use import (
    check_mesh_of_loss,
    find_idle_axes,
    find_sum_within_worker,
)
from jaxdist.execution.detectors.random_keys import find_repeated_numbers
from jaxdist.execution.detectors.rounded_decay import find_rounded_decay
from jaxdist.execution.detectors.split_batches import (
    describe_microbatch_effect as describe_microbatch_effect,
)
from jaxdist.execution.detectors.split_batches import find_split_costs

DETECTORS = (
    find_lost_updates,
    find_dropped_statistics,
    find_repeated_numbers,
    find_sum_within_worker,
    find_idle_axes,
    find_rounded_decay,
    find_split_costs,
)


def find_mistakes(step: TracedStep) -> list[Finding]:
    """Runs all detectors, which read only traces."""
    check_mesh_of_loss(step)
    return [finding for detect in DETECTORS for finding in detect(step)]
