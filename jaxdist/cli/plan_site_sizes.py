"""Derives the messages, the snapshot and the further memory of a site from the shapes of its state."""

from typing import NamedTuple

import jax

from jaxdist.algorithms.base import State
from jaxdist.compress import Compressor, Feedback
from jaxdist.execution import outer_on_host
from jaxdist.execution.trainer import Trainer
from jaxdist.plan.job import SiteMemory
from jaxdist.sites.exchange.outer_programs import OuterPrograms
from jaxdist.sites.exchange.site_workers import SiteWorkers
from jaxdist.sites.settings import Joint
from jaxdist.worker.shapes import size_bytes


class SiteSizes(NamedTuple):
    """The bytes of a site's arrays.

    Attributes:
      messages: those of its message for each fragment.
      snapshot: those of its outer state.
      memory: those by which it differs from a run that is no site.
    """

    messages: list[int]
    snapshot: int
    memory: SiteMemory


def trace_sizes(joint: Joint, trainer: Trainer, state: State) -> SiteSizes:
    """Traces the exchange of a site for the shapes of its state; nothing is compiled."""
    workers = SiteWorkers.from_trainer(trainer)
    fragments = range(len(workers.outer_step.fragments)) or [None]

    def trace_messages(compressor: Compressor | Feedback | None) -> list[int]:
        programs = [OuterPrograms(workers, compressor, fragment=p) for p in fragments]
        return [size_bytes(x.trace_message(state).mean) for x in programs]

    deltas = trace_messages(None)
    messages = deltas if joint.compressor is None else trace_messages(joint.compressor)
    has_feedback = isinstance(joint.compressor, Feedback)
    # An exchange holds the sum of the messages, and a decoded one or two that travel.
    exchange_bytes = max(deltas) + max(*deltas, 2 * max(messages))
    if has_feedback:  # The old residual stays until the message has counted.
        exchange_bytes += max(deltas)

    memory = SiteMemory(
        outer_bytes=size_bytes(outer_on_host.list_outer_arrays(state)),
        residual_bytes=sum(deltas) if has_feedback else 0,
        exchange_bytes=exchange_bytes,
    )
    snapshot = jax.eval_shape(OuterPrograms(workers).read_agreed, state)
    return SiteSizes(messages, size_bytes(snapshot), memory)
