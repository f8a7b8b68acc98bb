"""Keeps the residual of a site's error feedback beside each checkpoint, in the format of a snapshot."""

from functools import partial
from pathlib import Path

from jaxdist.errors import Refused
from jaxdist.processes.context import RunContext
from jaxdist.processes.first_process import on_first_process, warn_in_first_process
from jaxdist.sites.exchange.mailbox import Mailbox
from jaxdist.sites.exchange.pruning import prune_on_all_hosts
from jaxdist.sites.exchange.site_arrays import SiteArrays
from jaxdist.sites.folder import messages, rounds
from jaxdist.sites.folder.message_headers import message_folder, read_header, snapshot_folder
from jaxdist.sites.folder.shared_folder import Shared
from jaxdist.sites.protocol.config import ProtocolConfig
from jaxdist.sites.protocol.records import Header
from jaxdist.storage.run_files import RESIDUALS
from jaxdist.type_aliases import PyTree

FOLDER = snapshot_folder(0)  # Folder 1 + p has the residual of this site's slices of fragment p.
# The newest checkpoint may be unfinished, and the one before it damaged.
KEPT = 3
# A loop does not repeat a round that the others have taken while it was away. So before each message leaves,
# it stores here, by round, the residual that is left if that message counts.
PENDING = message_folder(0)


def write(arrays: SiteArrays, step: int, context: RunContext, keep: int) -> None:
    """Stores the residuals at a step, before its checkpoint. All processes call this function."""
    store = Shared(context.folder / RESIDUALS)

    def find_oldest(folder: str) -> int:
        earlier = [n for n in store.list_numbers(folder, messages.HEAD) if n <= step]
        return min(earlier[-keep:])

    def write_folder(folder: str, prepared: messages.PreparedMessage) -> None:
        messages.write(store, folder, step, prepared, heartbeat=context.heartbeat)
        prune_on_all_hosts(store, folder, partial(find_oldest, folder), context.heartbeat)

    with messages.use_channel(" of residuals"):  # A snapshot may be on its way.
        for fragment, errors in sorted(arrays.mailbox.errors.items()):
            header = Header(parts=sorted(errors))
            write_folder(snapshot_folder(1 + fragment), messages.prepare((), header, errors))
        header = Header(parts=sorted(arrays.residuals))
        write_folder(FOLDER, messages.prepare(arrays.residuals, header))


def write_pending(context: RunContext, number: int, residual: PyTree) -> None:
    """Stores the residual of a message that is about to be sent. All processes call this function."""
    store = Shared(context.folder / RESIDUALS)
    messages.write(
        store, PENDING, number, messages.prepare(residual, Header()), heartbeat=context.heartbeat
    )


def remove_pending(context: RunContext, taken: int) -> None:
    """Removes the pending residuals up to a round, which `write` has made unnecessary."""
    store = Shared(context.folder / RESIDUALS)
    prune_on_all_hosts(store, PENDING, lambda: taken + 1, context.heartbeat)


def read_pending(
    arrays: SiteArrays, context: RunContext, *, config: ProtocolConfig, shared: Shared, taken: int
) -> None:
    """Continues error feedback from the messages that have counted while this site was away."""
    store = Shared(context.folder / RESIDUALS)

    def has_counted(number: int) -> bool:
        record = rounds.read(shared, number)
        if record is None or record.is_void:
            return False
        weights = [x.weight for x in record.deliveries if x.message_id == (config.site, number)]
        if not weights:
            return not config.is_lockstep  # A late message counts later.
        return any(weights)

    def list_counted() -> list[int]:
        return [
            n for n in store.list_numbers(PENDING, messages.HEAD) if n <= taken and has_counted(n)
        ]

    for number in on_first_process(context.heartbeat, list_counted):
        fragment = config.fragment_index(number)
        try:
            residual, _ = messages.read(store, PENDING, number, arrays.residual_like(fragment))
        except Refused as error:
            warn_in_first_process(f"error feedback continues from an older residual: {error}")
        else:
            arrays.residuals[fragment] = residual


def list_steps(folder: Path) -> list[int]:
    """The steps for which the private folder of a site has residuals."""
    return Shared(folder / RESIDUALS).list_numbers(FOLDER, messages.HEAD)


def read(arrays: SiteArrays, step: int, context: RunContext, *, has_slices: bool) -> None:
    """Restores the residuals of a step, or says that they are lost."""
    store = Shared(context.folder / RESIDUALS)
    try:
        _, header = messages.read(store, FOLDER, step, ())
        fragments = header.parts
        like = {fragment: arrays.residual_like(fragment) for fragment in fragments}
        arrays.residuals, _ = messages.read(store, FOLDER, step, like, heartbeat=context.heartbeat)
        if has_slices:
            for fragment in fragments:
                _read_slice_errors(arrays.mailbox, fragment, step, context)
    except Refused:
        warn_in_first_process(
            f"error feedback begins again at zero, because step {step} has no readable residual"
        )


def _read_slice_errors(mailbox: Mailbox, fragment: int, step: int, context: RunContext) -> None:
    store = Shared(context.folder / RESIDUALS)
    folder = snapshot_folder(1 + fragment)
    header = read_header(store, folder, step)
    if header is None:
        return

    sources = [(folder, step, part) for part in header.parts]
    like = mailbox.errors_like(fragment)
    results, fault = messages.fetch(store, sources, like, heartbeat=context.heartbeat)
    if fault:
        raise Refused(fault)
    errors = [arrays for arrays, _ in results]
    mailbox.errors[fragment] = dict(zip(header.parts, errors, strict=True))
