"""Finds mutable integers that follow the data, because sites exchange only floating-point state."""

import jax

from jaxdist.adapter.leaves import format_path
from jaxdist.algorithms.features.partition import get_model_layout
from jaxdist.errors import Refused
from jaxdist.execution.loss import worker_traces
from jaxdist.execution.loss.microbatch_state import find_counts
from jaxdist.execution.loss.model_calls import loss_arguments
from jaxdist.run.loop.prepared_run import PreparedRun


def check_local_counts(run: PreparedRun) -> None:
    """Rejects integers that will differ between the readouts of the sites. A count of steps will not."""
    trainer = run.trainer
    layout = get_model_layout(run.state)
    # Under DP-SGD no state may depend on the examples.
    if layout is None or not layout.mutable.indices or trainer.spec.loss.is_private:
        return

    params = worker_traces.without_axes(jax.eval_shape(trainer.programs.evaluated_at, run.state), 1)
    rows = worker_traces.without_axes(run.batch, 1)
    trace = worker_traces.loss_trace(trainer.spec, trainer.mesh, params, rows)
    counts = find_counts(trace, *loss_arguments(params, rows))
    paths = [format_path(layout.entries[i].path) for i in counts]
    if paths:
        raise Refused(
            f"the mutable integers {paths[:5]} depend on the data, but sites exchange only floating-point "
            "state, so each site's model has its own; for the mean over all sites, keep them in float32"
        )
