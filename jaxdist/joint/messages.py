"""The messages that sites exchange: model deltas in each round, and periodic snapshots of the outer state.

In a folder of a site, `arrays/N/` has the files of round N, and `N.head`, which is written last, lists them.
Every process writes and reads only what its devices hold, and all files are verified.
"""

import secrets
from collections.abc import Callable
from typing import NamedTuple

import jax

from jaxdist.checkpoint import orbax_arrays, step_folders
from jaxdist.checkpoint.reading import read_arrays
from jaxdist.errors import NoRoom
from jaxdist.joint import array_files, message_metadata
from jaxdist.joint.message_metadata import HEAD, Head
from jaxdist.joint.pieces import Leaf
from jaxdist.joint.protocol.records import Metadata
from jaxdist.joint.shared_folder import Invalid, Shared
from jaxdist.processes import coordinator, keepalive
from jaxdist.storage import manifest, paths
from jaxdist.type_aliases import PyTree

ARRAYS = "arrays"


class Ready(NamedTuple):
    """A message that has been copied to the host, and can be written only once.

    Attributes:
      stamp: the metadata of the message, with its token.
      share: the pieces that this process writes.
    """

    stamp: Metadata
    share: array_files.Share


def ready(message: PyTree, stamp: Metadata) -> Ready:
    """Copies the share of this process to its host; all processes call this function."""
    others = keepalive.exchange("token", lambda: None)
    others.collect(None)
    token = others.announce(secrets.token_hex(8))
    leaves = orbax_arrays.leaves_with_paths(message)
    arrays = {name: orbax_arrays.data_of(x) for name, x in leaves if x.size}
    return Ready(stamp._replace(token=token), array_files.share_of(arrays))


def write(
    shared: Shared,
    folder: str,
    number: int,
    message: Ready,
    *,
    assert_lock_held: Callable[[], None] = lambda: None,
    heartbeat: Callable[[], None] = lambda: None,
) -> None:
    """Writes a message or a snapshot. This is safe in a thread, because it starts no XLA program.

    Args:
      shared: the folder of the sites.
      folder: the subfolder for this site's messages or snapshots.
      number: the number of the round.
      message: the result of `ready`.
      assert_lock_held: raises an error if the shared folder has been removed or replaced.
      heartbeat: called whenever any process makes progress.

    Raises:
      NoRoom: a file was not written; in all processes.
    """
    others = keepalive.exchange(f"write {folder.split('/')[0]}", heartbeat)
    is_remote, (stamp, share) = bool(paths.is_remote(shared.root)), message
    head = Head(stamp, share.leaves, array_files.ZSTD if is_remote else "")

    def fault_of(work: Callable[[], None]) -> str:
        try:
            work()
        except OSError as error:
            why = str(error) if isinstance(error, NoRoom) else manifest.error_summary(error)
            where = shared.path(folder)
            return f"round {number} was not written in {where}: {why}; {paths.remedy(shared.root)}"
        return ""

    def arrays() -> None:
        if not is_remote:  # This would silently create a folder that has been removed.
            assert_lock_held()
        prefix = _prefix(folder, number, stamp)
        array_files.write(shared, prefix, share, codec=head.codec, heartbeat=others.tell)

    def commit() -> None:
        assert_lock_held()
        message_metadata.write_head(shared, folder, number, head)

    fault = next(filter(None, others.collect(fault_of(arrays))), "")
    if coordinator.is_first() and not fault:
        fault = fault_of(commit)
    if fault := others.announce(fault):
        raise NoRoom(fault)


def read(
    shared: Shared,
    folder: str,
    number: int,
    like: PyTree,
    *,
    heartbeat: Callable[[], None] = lambda: None,
) -> tuple[PyTree, Metadata]:
    """Reads a part of what a site has stored for a round; all processes call this function.

    Args:
      shared: the folder of the sites.
      folder: the subfolder with that site's messages or snapshots.
      number: the number of the round.
      like: the wanted part, as arrays or shapes with shardings, at the same paths.
      heartbeat: called whenever any process makes progress.

    Raises:
      Refused: it is invalid or gone for any process, or lacks this part.
    """
    others, named = (
        keepalive.exchange("read message", heartbeat),
        orbax_arrays.leaves_with_paths(like),
    )
    leaves = dict(enumerate(x for _, x in named))
    targets = orbax_arrays.targets_of(leaves)
    fault, data, head = "", {}, Head(Metadata(), [])
    try:
        if (stored := message_metadata.read_head(shared, folder, number)) is None:
            raise Invalid(f"{shared.path(folder)} has no round {number}")
        head = stored
        if head.leaves is not None:
            by_name = {named[int(i)][0]: x for i, x in targets.items()}
            given = _prefix(folder, number, head.stamp), [Leaf(*x) for x in head.leaves], by_name
            arrays = array_files.read(shared, *given, codec=head.codec, heartbeat=others.tell)
            data = {i: arrays[named[int(i)][0]] for i in targets}
    except Invalid as error:
        fault = str(error)
    if results := others.collect([fault, head.stamp.token]):
        is_mixed = len({token for _, token in results}) > 1
        fault = next((x for x, _ in results if x), "it was replaced" if is_mixed else "")
    if fault := others.announce(fault):
        raise Invalid(fault)
    if head.leaves is None:
        old = read_arrays(
            shared.path(folder), named, step=number, heartbeat=heartbeat, partial=manifest.FORMAT
        )
        assert old is not None, "a named round is read or refused"
        return jax.tree.unflatten(jax.tree.structure(like), old.state), head.stamp
    made = orbax_arrays.leaves_of(data, leaves).values()
    return jax.tree.unflatten(jax.tree.structure(like), made), head.stamp


def _prefix(folder: str, number: int, stamp: Metadata) -> str:
    return f"{folder}/{ARRAYS}/{number}/{stamp.token}"


def prune(
    shared: Shared, folder: str, oldest: int, *, assert_lock_held: Callable[[], None]
) -> None:
    """Removes the files of earlier rounds from a folder, including those of interrupted writes."""
    heads, arrays = shared.numbers(folder, HEAD), shared.numbers(f"{folder}/{ARRAYS}")
    old = shared.numbers(folder) if shared.has_checkpoints else []
    if numbers := sorted(number for number in {*heads, *arrays, *old} if number < oldest):
        assert_lock_held()
    for number in numbers:
        paths.unlink(shared.path(f"{folder}/{number}{HEAD}"), missing_ok=True)
        if number in arrays:
            paths.remove(shared.path(f"{folder}/{ARRAYS}/{number}"))
        if number in old:
            step_folders.discard(shared.path(f"{folder}/{number}"))
