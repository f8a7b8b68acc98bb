"""Keeps the residual of a site's error feedback beside each checkpoint, in the format of a snapshot."""

from jaxdist.errors import Refused
from jaxdist.joint import messages
from jaxdist.joint.message_metadata import read_metadata, snapshot_folder
from jaxdist.joint.protocol.records import Metadata
from jaxdist.joint.settings import RESIDUALS
from jaxdist.joint.shared_folder import Shared
from jaxdist.processes import coordinator
from jaxdist.run.context import RunContext, warn_in_first_process
from jaxdist.run.joint.site_arrays import SiteArrays

FOLDER = snapshot_folder(0)  # Folder 1 + p has the residual of this site's slices of fragment p.
# The newest checkpoint may be unfinished, and the one before it damaged.
KEPT = 3


def write(arrays: SiteArrays, step: int, context: RunContext, kept: int) -> None:
    """Stores the residuals at a step, before its checkpoint. All processes call this function."""
    store = Shared(context.folder / RESIDUALS)
    files = {snapshot_folder(1 + p): ((), x) for p, x in sorted(arrays.mailbox.errors.items())}
    channel = messages.CHANNEL.set(" of residuals")  # A snapshot may be on its way.
    try:
        for folder, (whole, slices) in {**files, FOLDER: (arrays.residuals, {})}.items():
            ready = messages.ready(whole, Metadata(parts=sorted(whole or slices)), slices)
            messages.write(store, folder, step, ready, heartbeat=context.heartbeat)
            if coordinator.is_first():
                earlier = [n for n in store.numbers(folder, messages.HEAD) if n <= step]
                messages.prune(store, folder, min(earlier[-kept:]), assert_lock_held=lambda: None)
    finally:
        messages.CHANNEL.reset(channel)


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
        for p in fragments:
            if stamp := read_metadata(store, folder := snapshot_folder(1 + p), step):
                sources, like = (
                    [(folder, step, part) for part in stamp.parts],
                    arrays.mailbox.errors_like(p),
                )
                results, fault = messages.fetch(store, sources, like, heartbeat=context.heartbeat)
                if fault:
                    raise Refused(fault)
                arrays.mailbox.errors[p] = dict(
                    zip(stamp.parts, (x for x, _ in results), strict=True)
                )
    except Refused:
        warn_in_first_process(
            f"error feedback begins again at zero, because step {step} has no readable residual"
        )
