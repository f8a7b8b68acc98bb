"""Finds the tokens of a corpus's files in the caches of other corpora, and removes the outdated caches."""

import contextlib
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jaxdist.storage import array_cache
from jaxdist.storage.array_journal import JOURNAL, ArrayJournal, read_entries
from jaxdist.tasks.language_modeling.sources import Progress

OPEN_CACHES = 32  # Each keeps several files open.
CHECKING, COPYING = "(checking earlier tokens)", "(copying earlier tokens)"

# The absolute path of a file, and values that change with its content.
Version = tuple[str, tuple[int, ...]]


class Note(NamedTuple):
    """What a journal says about the arrays of a segment.

    Attributes:
      path: that of the file's version.
      state: the rest of the version.
      position: where the reading of the file continues; None at its end.
      summary: that of the segment's reader.
    """

    path: str
    state: Sequence[int]
    position: Sequence[int] | None
    summary: dict[str, Any]

    @property
    def version(self) -> Version:
        """The version of the file."""
        return self.path, tuple(self.state)


class Copy(NamedTuple):
    """Intact segments from the beginning of a file on, in another cache.

    Attributes:
      folder: the folder of that cache.
      journal: its open journal.
      start: where the first segment's entry begins in the journal.
      segments: their number.
      position: see `Note`, for the last of them.
    """

    folder: Path
    journal: ArrayJournal
    start: int
    segments: int
    position: Sequence[int] | None


def find_relatives(folder: Path, versions: Sequence[Version]) -> dict[Path, list[Version]]:
    """The caches beside a folder that have any of these paths, each with the versions of its files."""
    paths = {path for path, _ in versions}
    relatives = {}
    for other in sorted(journal.parent for journal in folder.parent.glob(f"*/{JOURNAL}")):
        theirs = [] if other == folder else _list_versions(other)
        if any(path in paths for path, _ in theirs):
            relatives[other] = theirs
    return relatives


def _list_versions(folder: Path) -> list[Version]:
    versions = []
    with contextlib.suppress(OSError), (folder / JOURNAL).open("rb") as file:
        begins_file = True
        for entry in read_entries(file):
            note = Note(*entry.note)
            if begins_file:
                versions.append(note.version)
            begins_file = note.position is None
    return versions


@contextlib.contextmanager
def _try_to_own(folder: Path, versions: list[Version]) -> Iterator[bool]:
    """Locks a cache, and yields whether no other process extends it, or has since its files were listed."""
    with array_cache.try_lock_folder(folder) as is_free:
        yield is_free and _list_versions(folder) == versions


def adopt_beginning(
    folder: Path, versions: list[Version], relatives: dict[Path, list[Version]]
) -> None:
    """Renames the longest cache with which a corpus begins to `folder`, so that it grows without a copy."""
    beginnings = [x for x, theirs in relatives.items() if theirs == versions[: len(theirs)]]
    for other in sorted(beginnings, key=lambda x: -len(relatives[x])):
        with _try_to_own(other, relatives[other]) as is_owned, contextlib.suppress(OSError):
            if is_owned:
                # Otherwise the beginning would pass for the whole corpus.
                (other / array_cache.RECORD).unlink(missing_ok=True)
                other.rename(folder)
                del relatives[other]
                return


def find_copies(
    relatives: Mapping[Path, list[Version]],
    wanted: set[Version],
    dtypes: Mapping[str, Any],
    stack: contextlib.ExitStack,
) -> dict[Version, Copy]:
    """Where other caches have the tokens of some files. The stack closes these caches."""
    copies: dict[Version, Copy] = {}
    missing = set(wanted)
    opened = 0
    for folder in sorted(relatives, key=lambda x: -len(relatives[x])):
        if missing.isdisjoint(relatives[folder]) or opened == OPEN_CACHES:
            continue
        with contextlib.suppress(OSError):
            journal = stack.enter_context(ArrayJournal(folder, dtypes))
            opened += 1
            for version, copy in _list_intact(folder, journal, missing):
                is_whole = copy.position is None
                if is_whole or version not in copies or copy.segments > copies[version].segments:
                    copies[version] = copy
                if is_whole:
                    missing.remove(version)
    return copies


def _list_intact(
    folder: Path, journal: ArrayJournal, wanted: set[Version]
) -> Iterator[tuple[Version, Copy]]:
    """For each intact segment of the wanted files, the copy that ends with it."""
    progress = Progress()
    copy = Copy(folder, journal, 0, 0, None)
    is_intact = True
    for entry in journal.list_entries():
        note = Note(*entry.note)
        is_intact = is_intact and note.version in wanted and journal.read_piece(entry) is not None
        if is_intact:
            copy = copy._replace(segments=copy.segments + 1, position=note.position)
            progress.report(CHECKING, journal.measure_read_share())
            yield note.version, copy
        if note.position is None:
            copy = Copy(folder, journal, entry.end, 0, None)
            is_intact = True


def remove_outdated(relatives: Mapping[Path, list[Version]], versions: Sequence[Version]) -> None:
    """Removes the caches all of whose files are in a corpus, or no longer exist."""
    paths = {path for path, _ in versions}
    for folder, theirs in relatives.items():
        if all(path in paths or not os.path.exists(path) for path, _ in theirs):
            with _try_to_own(folder, theirs) as is_owned:
                if is_owned:
                    shutil.rmtree(folder, ignore_errors=True)
