"""Keeps the residual of a site's error feedback beside each checkpoint, in the format of a snapshot."""

from jaxdist.errors import Refused
from jaxdist.joint import messages
from jaxdist.joint.message_metadata import snapshot_folder
from jaxdist.joint.protocol.records import Metadata
from jaxdist.joint.settings import RESIDUALS
from jaxdist.joint.shared_folder import Shared
from jaxdist.processes import coordinator
from jaxdist.run.context import RunContext
from jaxdist.run.joint.site_arrays import SiteArrays

FOLDER = snapshot_folder(0)
# The newest checkpoint may be unfinished, and the one before it damaged.
KEPT = 3


def write(arrays: SiteArrays, step: int, context: RunContext, kept: int) -> None:
    """Stores the residuals at a step, before its checkpoint. All processes call this function."""
    store, stamp = Shared(context.folder / RESIDUALS), Metadata(parts=sorted(arrays.residuals))
    channel = messages.CHANNEL.set(" of residuals")  # A snapshot may be on its way.
    try:
        messages.write(
            store,
            FOLDER,
            step,
            messages.ready(arrays.residuals, stamp),
            heartbeat=context.heartbeat,
        )
    finally:
        messages.CHANNEL.reset(channel)
    if coordinator.is_first():
        earlier = [n for n in store.numbers(FOLDER, messages.HEAD) if n <= step]
        messages.prune(store, FOLDER, min(earlier[-kept:]), assert_lock_held=lambda: None)


def newest(context: RunContext) -> int:
    """The last step for which there are residuals; 0 if there is none."""
    return max(Shared(context.folder / RESIDUALS).numbers(FOLDER, messages.HEAD), default=0)


def read(arrays: SiteArrays, step: int, context: RunContext) -> None:
    """Restores the residuals of a step, or says that they are lost."""
    store = Shared(context.folder / RESIDUALS)
    try:
        fragments = messages.read(store, FOLDER, step, ())[1].parts
        like = {fragment: arrays.residual_like(fragment) for fragment in fragments}
        arrays.residuals = messages.read(store, FOLDER, step, like, heartbeat=context.heartbeat)[0]
    except Refused:
        context.log(
            f"error feedback begins again at zero, because step {step} has no readable residual"
        )
