"""The messages that sites exchange: model deltas in each round, and periodic snapshots of the outer state.

In a folder of a site, `arrays/N/` has the files of round N, and `N.head`, which is written last, lists them.
Every process writes and reads only what its devices hold, and all files are verified.
"""

import contextlib
import contextvars
import operator
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax

from jaxdist.checkpoint import orbax_arrays, step_folders
from jaxdist.checkpoint.reading import read_arrays
from jaxdist.errors import NoRoom
from jaxdist.processes import coordinator, keepalive
from jaxdist.sites.folder import array_files, host_arrays, message_headers
from jaxdist.sites.folder.host_arrays import HostArrays
from jaxdist.sites.folder.message_headers import HEAD, HeadFile
from jaxdist.sites.folder.pieces import Leaf, choose_file_bytes
from jaxdist.sites.folder.shared_folder import Invalid, Shared
from jaxdist.sites.protocol.records import Header
from jaxdist.storage import manifest, paths, transfers
from jaxdist.type_aliases import PyTree

ARRAYS = "arrays"
# The processes of a site agree after each read and write. A thread that does so too needs its own channel.
CHANNEL = contextvars.ContextVar("channel", default="")
# By this fault a process tells the others that its transfer was broken off.
ABANDONED = "abandoned"

# The folder, the round, and the number of a slice; None stands for the arrays that are not in slices.
Source = tuple[str, int, int | None]
# It calls a function that moves files, perhaps in another thread, and returns the result.
Transfer = Callable[[Callable[[], Any]], Any]


class PreparedMessage(NamedTuple):
    """A message that has been copied to the host, and can be written only once.

    Attributes:
      header: the header of the message, with its token.
      share: the pieces that this process writes.
      slices: those of each slice.
      file_bytes: the largest size of a file.
    """

    header: Header
    share: array_files.Share
    slices: Mapping[int, array_files.Share]
    file_bytes: int


@contextlib.contextmanager
def use_channel(name: str) -> Iterator[None]:
    """Keeps the reads and writes in this block apart from those of other threads."""
    token = CHANNEL.set(name)
    try:
        yield
    finally:
        CHANNEL.reset(token)


def prepare(
    message: PyTree, header: Header, slices: Mapping[int, HostArrays] | None = None
) -> PreparedMessage:
    """Copies the share of this process to its host; all processes call this function."""
    processes = keepalive.begin_exchange(f"token{CHANNEL.get()}", lambda: None)
    processes.collect(None)
    token = processes.announce(secrets.token_hex(8))

    whole = host_arrays.from_tree(message)
    slices = slices or {}
    shapes = [x.like for arrays in (whole, *slices.values()) for x in arrays.values()]
    size_bytes = sum(x.size * x.dtype.itemsize for x in shapes)
    file_bytes = choose_file_bytes(size_bytes // jax.process_count())
    shares = {part: array_files.copy_share(x, file_bytes) for part, x in slices.items()}
    return PreparedMessage(
        header._replace(token=token), array_files.copy_share(whole, file_bytes), shares, file_bytes
    )


def write(
    shared: Shared,
    folder: str,
    number: int,
    message: PreparedMessage,
    *,
    assert_lock_held: Callable[[], None] = lambda: None,
    heartbeat: Callable[[], None] = lambda: None,
) -> dict[str, str]:
    """Writes a message or a snapshot. This is safe in a thread, because it starts no XLA program.

    Args:
      shared: the folder of the sites.
      folder: the subfolder for this site's messages or snapshots.
      number: the number of the round.
      message: the result of `prepare`.
      assert_lock_held: raises an error if the shared folder has been removed or replaced.
      heartbeat: called whenever any process makes progress.

    Returns:
      The hashes for `is_confirmed`.

    Raises:
      NoRoom: a file was not written; in all processes.
      Abandoned: see `transfers.for_each`; in all processes.
    """
    processes = keepalive.begin_exchange(f"write {folder.split('/')[0]}{CHANNEL.get()}", heartbeat)
    is_remote = paths.is_remote(shared.root)
    header, share, slices, file_bytes = message
    sliced = next((x.leaves for x in slices.values()), ())
    head = HeadFile(header, share.leaves, array_files.ZSTD if is_remote else "", sliced, file_bytes)
    hashes: dict[str, str] = {}

    def catch_fault(work: Callable[[], None]) -> str:
        try:
            transfers.call_concurrently(work)
        except transfers.Abandoned:
            return ABANDONED
        except OSError as error:
            reason = str(error) if isinstance(error, NoRoom) else manifest.summarize_error(error)
            path = shared.path(folder)
            return f"round {number} was not written in {path}: {reason}; {paths.suggest_fix(shared.root)}"
        return ""

    def write_arrays() -> None:
        if not is_remote:  # This would silently create a folder that has been removed.
            assert_lock_held()
        by_part = {None: share, **slices}
        shares = {_make_prefix((folder, number, part), header): x for part, x in by_part.items()}
        hashes.update(
            array_files.write(shared, shares, codec=head.codec, heartbeat=processes.report_progress)
        )

    def commit() -> None:
        assert_lock_held()
        message_headers.write_head_file(shared, folder, number, head)

    faults = processes.collect(catch_fault(write_arrays))
    fault = next(filter(None, faults), "")
    if coordinator.is_first() and not fault:
        fault = catch_fault(commit)
    fault = processes.announce(fault)
    if fault == ABANDONED:
        raise transfers.Abandoned
    if fault:
        raise NoRoom(fault)
    return hashes


def is_confirmed(
    shared: Shared,
    folder: str,
    number: int,
    hashes: Mapping[str, str],
    *,
    heartbeat: Callable[[], None],
) -> bool:
    """Whether an object store confirms that a message is intact, which saves downloading it.

    All processes call this function, each with its result of `write`.
    """
    if not paths.is_remote(shared.root):
        return False

    def has_hash(name: str) -> bool:
        return paths.read_md5(shared.path(name)) == hashes[name]

    checks: list[Callable[[], object]] = [partial(has_hash, name) for name in hashes]
    if coordinator.is_first():
        checks.append(partial(message_headers.read_header, shared, folder, number))
    processes = keepalive.begin_exchange(f"confirm message{CHANNEL.get()}", heartbeat)
    is_intact = False
    with contextlib.suppress(
        transfers.Abandoned
    ):  # The download that follows raises it in all processes.
        is_intact = all(transfers.call_concurrently(*checks))
    answers = processes.collect(is_intact)
    return processes.announce(all(answers))


def read(
    shared: Shared,
    folder: str,
    number: int,
    like: PyTree,
    *,
    heartbeat: Callable[[], None] = lambda: None,
    transfer: Transfer = operator.call,
) -> tuple[PyTree, Header]:
    """Reads a part of what a site has stored for a round; all processes call this function.

    Args:
      shared: the folder of the sites.
      folder: the subfolder with that site's messages or snapshots.
      number: the number of the round.
      like: the wanted part, as arrays or shapes with shardings, at the same paths.
      heartbeat: called whenever any process makes progress.
      transfer: calls the function that downloads the files.

    Raises:
      Refused: it is invalid or gone for any process, or lacks this part.
    """
    if shared.has_checkpoints:
        old_message = _read_checkpoint(shared, folder, number, like, heartbeat)
        if old_message:
            return old_message

    results, fault = transfer(
        partial(fetch, shared, [(folder, number, None)], like, heartbeat=heartbeat)
    )
    if fault:
        raise Invalid(fault)
    ((arrays, header),) = results
    return host_arrays.put_on_devices(arrays, like), header


def _read_checkpoint(
    shared: Shared, folder: str, number: int, like: PyTree, heartbeat: Callable[[], None]
) -> tuple[PyTree, Header] | None:
    """Reads a message of an early release; None if it is not one."""
    head = message_headers.read_head_file(shared, folder, number)
    if head is None or head.leaves is not None:
        return None
    named = orbax_arrays.leaves_with_paths(like)
    old = read_arrays(
        shared.path(folder), named, step=number, heartbeat=heartbeat, partial=manifest.FORMAT
    )
    assert old is not None, "a named round is read or refused"
    return jax.tree.unflatten(jax.tree.structure(like), old.state), head.header


def fetch(
    shared: Shared, sources: Sequence[Source], like: PyTree, *, heartbeat: Callable[[], None]
) -> tuple[list[tuple[HostArrays, Header]], str]:
    """Reads messages or slices into host memory, several at a time; all processes call this function.

    Returns:
      The arrays and the header of the sources before the first one that any process cannot read, and what
      is wrong with that one.

    Raises:
      Abandoned: see `transfers.for_each`; in all processes.
    """
    processes = keepalive.begin_exchange(f"read message{CHANNEL.get()}", heartbeat)
    read_share = partial(
        _read_share, shared, host_arrays.flatten_shapes(like), processes.report_progress
    )
    try:
        results = transfers.call_concurrently(*(partial(read_share, source) for source in sources))
    except transfers.Abandoned:
        results = [({}, Header(), ABANDONED)] * len(sources)
    reports = processes.collect([(header.token, fault) for _, header, fault in results])
    count, fault = processes.announce(_find_first_fault(reports))
    if fault == ABANDONED:
        raise transfers.Abandoned
    return [(arrays, header) for arrays, header, _ in results[:count]], fault


def _find_first_fault(reports: Sequence[Sequence[tuple[str, str]]]) -> tuple[int, str]:
    """The number of sources before the first fault, and that fault.

    Args:
      reports: for each process and each source, the token that it has read, and its fault.
    """
    by_source = list(zip(*reports, strict=True))
    for index, answers in enumerate(by_source):
        for _, fault in answers:
            if fault:
                return index, fault
        if len({token for token, _ in answers}) > 1:
            return index, "it was replaced"
    return len(by_source), ""


def _read_share(
    shared: Shared,
    targets: Mapping[str, jax.ShapeDtypeStruct],
    heartbeat: Callable[[], None],
    source: Source,
) -> tuple[HostArrays, Header, str]:
    folder, number, part = source
    try:
        head = message_headers.read_head_file(shared, folder, number)
        if head is None:
            raise Invalid(f"{shared.path(folder)} has no round {number}")
        if part is None:
            leaves = [Leaf(*fields) for fields in head.leaves or ()]
        else:
            leaves = [Leaf(*fields) for fields in head.sliced]
            targets = {name: host_arrays.with_slices(x, 1) for name, x in targets.items()}
        prefix = _make_prefix(source, head.header)
        arrays = array_files.read(
            shared,
            prefix,
            leaves,
            targets,
            codec=head.codec,
            file_bytes=head.file_bytes,
            heartbeat=heartbeat,
        )
    except Invalid as error:
        return {}, Header(), str(error)
    return arrays, head.header, ""


def _make_prefix(source: Source, header: Header) -> str:
    folder, number, part = source
    prefix = f"{folder}/{ARRAYS}/{number}/{header.token}"
    return prefix if part is None else f"{prefix}-{part}"


def prune(
    shared: Shared, folder: str, oldest: int, *, assert_lock_held: Callable[[], None]
) -> None:
    """Removes the files of earlier rounds from a folder, including those of interrupted writes."""
    heads = shared.list_numbers(folder, HEAD)
    arrays = shared.list_numbers(f"{folder}/{ARRAYS}")
    old = shared.list_numbers(folder) if shared.has_checkpoints else []
    numbers = sorted(number for number in {*heads, *arrays, *old} if number < oldest)
    if numbers:
        assert_lock_held()

    for number in numbers:
        paths.unlink(shared.path(f"{folder}/{number}{HEAD}"), missing_ok=True)
        if number in arrays:
            paths.remove(shared.path(f"{folder}/{ARRAYS}/{number}"))
        if number in old:
            step_folders.discard(shared.path(f"{folder}/{number}"))
