"""Merges the parts that processes have written into the index by which Orbax finds arrays."""

import contextlib
import glob
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import tensorstore as ts

from jaxdist.storage import scratch
from jaxdist.utils import linux

# Each process writes its part of the arrays into stores of its own. Their indexes are merged into one, which
# refers to their data: the file INDEX, and small files in the folder NODES.
PARTS, INDEX, NODES = "ocdbt.process_", "manifest.ocdbt", "d"
# The metadata of arrays are stored in the index itself. Each chunk is looked up in a node of its B-tree, and
# with Orbax's nodes of 100 MB that takes time quadratic in the number of chunks.
CONFIG = {"max_inline_value_bytes": 1024, "max_decoded_node_bytes": 100_000}


@contextlib.contextmanager
def without_patterns(folder: Path) -> Iterator[Path]:
    """Yields a path to a folder without `glob` characters, using an alias if its own path has any.

    Orbax looks for the parts of all processes with `glob`, and finds none below a folder like `seeds[1]`.

    Args:
      folder: an existing local folder.

    Example:
      >>> with without_patterns(Path("/tmp")) as path:
      ...     path
      PosixPath('/tmp')
    """
    if glob.escape(str(folder)) == str(folder):
        yield folder
        return
    with linux.alias_folder(folder) as alias:
        yield alias


@contextlib.contextmanager
def merged(root: Path, step: int) -> Iterator[Path]:
    """Yields the folder of all steps, or a temporary view with a rebuilt index if this step needs one.

    Earlier releases saved steps without the merged index if their path had a character of `glob`, and with
    large nodes. The view consists of links and of an index, in a temporary folder; the step is not changed.
    """
    state = root / str(step) / "state"
    complete = (state / INDEX).exists()
    if not any(state.glob(f"{PARTS}*")) or (complete and not _has_large_nodes(state)):
        yield root
        return
    with scratch.folder() as folder, without_patterns(folder) as view:
        _link(root / str(step), folder / str(step), but=[state.name])
        linked = folder / str(step) / state.name
        _link(state, linked, but=[INDEX, NODES])
        if complete:
            _link(state / NODES, linked / NODES)
            merge_indexes(linked, [(state / INDEX).read_bytes()])
        else:
            merge_parts(linked)
        yield view


def _has_large_nodes(state: Path) -> bool:
    """Whether the index of a folder has nodes that are slow to search."""
    most = CONFIG["max_decoded_node_bytes"]
    if sum(file.stat().st_size for file in (state / NODES).glob("*")) < most:
        return False
    written = ts.ocdbt.dump(ts.KvStore.open(files_in(state)).result()).result()["config"]
    return written["max_decoded_node_bytes"] > most


def _link(source: Path, folder: Path, *, but: Collection[str] = ()) -> None:
    """Creates a folder with links to the entries of another."""
    folder.mkdir()
    for entry in source.iterdir():
        if entry.name not in but:
            (folder / entry.name).symlink_to(entry.resolve())


def files_of(state: Path, process: int) -> list[str]:
    """The files of the parts that a process has written, as relative paths."""
    folders = (f"{PARTS}{process}", f"{PARTS}replica_{process}")
    files = [file for name in folders for file in (state / name).rglob("*") if file.is_file()]
    return [file.relative_to(state).as_posix() for file in files]


def merge_parts(state: Path) -> None:
    """Writes the index of all parts in a folder; the arrays stay where they are, and are not read."""
    _merge(state, [{"base": files_in(part)} for part in sorted(state.glob(f"{PARTS}*"))])


def merge_indexes(state: Path, others: Iterable[bytes]) -> None:
    """Adds the arrays of other processes to the index of a folder, without their parts.

    Args:
      state: the folder, with the files in NODES of all processes.
      others: the content of INDEX of the other processes.
    """
    with scratch.folder() as folder:
        stores = []
        for number, content in enumerate(others):
            file = Path(folder, str(number), INDEX)
            file.parent.mkdir()
            file.write_bytes(content)
            stores.append({"base": files_in(state), "manifest": files_in(file.parent)})
        _merge(state, stores)


def files_in(folder: Path) -> dict[str, str]:
    """The files of a folder as a key-value store of TensorStore."""
    return {"driver": "file", "path": f"{folder}/"}


def _merge(state: Path, stores: Sequence[Mapping[str, Any]]) -> None:
    # Entries can be copied by reference only between stores of one context.
    context, change = ts.Context(), ts.Transaction(atomic=True)

    def store(spec: Mapping[str, Any]) -> ts.KvStore:
        return ts.KvStore.open({"driver": "ocdbt", **spec}, context=context).result()

    whole = store({"base": files_in(state), "config": CONFIG}).with_transaction(change)
    for spec in stores:
        store(spec).experimental_copy_range_to(whole).result()
    change.commit_sync()
