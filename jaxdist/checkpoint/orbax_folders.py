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
PARTS = "ocdbt.process_"
INDEX = "manifest.ocdbt"
NODES = "d"
# The metadata of arrays are stored in the index itself. Each chunk is looked up in a node of its B-tree, and
# with Orbax's nodes of 100 MB that takes time quadratic in the number of chunks.
CONFIG = {"max_inline_value_bytes": 1024, "max_decoded_node_bytes": 100_000}


@contextlib.contextmanager
def avoid_glob_characters(folder: Path) -> Iterator[Path]:
    """Yields a path to a folder without `glob` characters, using an alias if its own path has any.

    Orbax looks for the parts of all processes with `glob`, and finds none below a folder like `seeds[1]`.

    Args:
      folder: an existing local folder.

    Example:
      >>> with avoid_glob_characters(Path("/tmp")) as path:
      ...     path
      PosixPath('/tmp')
    """
    if glob.escape(str(folder)) == str(folder):
        yield folder
        return
    with linux.alias_folder(folder) as alias:
        yield alias


@contextlib.contextmanager
def open_merged_view(root: Path, step: int) -> Iterator[Path]:
    """Yields the folder of all steps, or a temporary view with a rebuilt index if this step needs one.

    Earlier releases saved steps without the merged index if their path had a character of `glob`, and with
    large nodes. The view consists of links and of an index, in a temporary folder; the step is not changed.
    """
    state_folder = root / str(step) / "state"
    has_index = (state_folder / INDEX).exists()
    has_parts = any(state_folder.glob(f"{PARTS}*"))
    if not has_parts or (has_index and not _has_large_nodes(state_folder)):
        yield root
        return

    with scratch.create_folder() as folder, avoid_glob_characters(folder) as view:
        _link_entries(root / str(step), folder / str(step), exclude=[state_folder.name])
        state_view = folder / str(step) / state_folder.name
        _link_entries(state_folder, state_view, exclude=[INDEX, NODES])
        if has_index:
            _link_entries(state_folder / NODES, state_view / NODES)
            merge_indexes(state_view, [(state_folder / INDEX).read_bytes()])
        else:
            merge_parts(state_view)
        yield view


def _has_large_nodes(state_folder: Path) -> bool:
    """Whether the index of a folder has nodes that are slow to search."""
    max_node_bytes = CONFIG["max_decoded_node_bytes"]
    if sum(file.stat().st_size for file in (state_folder / NODES).glob("*")) < max_node_bytes:
        return False
    store = ts.KvStore.open(make_store_spec(state_folder)).result()
    stored_config = ts.ocdbt.dump(store).result()["config"]
    return stored_config["max_decoded_node_bytes"] > max_node_bytes


def _link_entries(source: Path, folder: Path, *, exclude: Collection[str] = ()) -> None:
    """Creates a folder with links to the entries of another."""
    folder.mkdir()
    for entry in source.iterdir():
        if entry.name not in exclude:
            (folder / entry.name).symlink_to(entry.resolve())


def list_process_files(state_folder: Path, process: int) -> list[str]:
    """The files of the parts that a process has written, as relative paths."""
    folders = (f"{PARTS}{process}", f"{PARTS}replica_{process}")
    files = [
        file for name in folders for file in (state_folder / name).rglob("*") if file.is_file()
    ]
    return [file.relative_to(state_folder).as_posix() for file in files]


def merge_parts(state_folder: Path) -> None:
    """Writes the index of all parts in a folder; the arrays stay where they are, and are not read."""
    _merge_stores(
        state_folder,
        [{"base": make_store_spec(part)} for part in sorted(state_folder.glob(f"{PARTS}*"))],
    )


def merge_indexes(state_folder: Path, other_indexes: Iterable[bytes]) -> None:
    """Adds the arrays of other processes to the index of a folder, without their parts.

    Args:
      state_folder: the folder, with the files in NODES of all processes.
      other_indexes: the content of INDEX of the other processes.
    """
    with scratch.create_folder() as folder:
        stores = []
        for number, content in enumerate(other_indexes):
            file = Path(folder, str(number), INDEX)
            file.parent.mkdir()
            file.write_bytes(content)
            stores.append(
                {"base": make_store_spec(state_folder), "manifest": make_store_spec(file.parent)}
            )
        _merge_stores(state_folder, stores)


def make_store_spec(folder: Path) -> dict[str, str]:
    """The files of a folder as a key-value store of TensorStore."""
    return {"driver": "file", "path": f"{folder}/"}


def _merge_stores(state_folder: Path, stores: Sequence[Mapping[str, Any]]) -> None:
    # Entries can be copied by reference only between stores of one context.
    context = ts.Context()
    transaction = ts.Transaction(atomic=True)

    def open_store(spec: Mapping[str, Any]) -> ts.KvStore:
        return ts.KvStore.open({"driver": "ocdbt", **spec}, context=context).result()

    merged_store = open_store({"base": make_store_spec(state_folder), "config": CONFIG})
    merged_store = merged_store.with_transaction(transaction)
    for spec in stores:
        open_store(spec).experimental_copy_range_to(merged_store).result()
    transaction.commit_sync()
