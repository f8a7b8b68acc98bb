"""What the names in the folder of a data set say: which files are data, their split and their partition."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import unquote

from jaxdist.data.readers.file_search import list_names
from jaxdist.data.split_names import name_folder_split
from jaxdist.errors import Refused

# The files in the folder of a data set that describe it, or that a program has left there.
NOT_DATA = re.compile(
    r"(readme|licen[sc]e|citation)(\.\w+)?|(dataset_(infos?|dict)|state)\.json|cache-\w+\.arrow|_[^.]*"
    r"|.*\.(py|ya?ml|lock|bak|orig|tmp)|.*~|thumbs\.db|desktop\.ini",
    re.IGNORECASE,
)
# Of several folders of one split, the first of these is taken. Data version 2 knew no other names.
PLAIN_FOLDERS = ("train", "training", "test", "testing", "validation", "valid", "val", "dev")
HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"


def find_split_folders(names: Sequence[str]) -> dict[str, str]:
    """The folder of each split, among the names of the subfolders of a data set.

    The result is empty without a training split. A name such as freight_train needs a held-out split next to
    it. A split with several folders takes the one with the plainest name, or none.

    >>> find_split_folders(["seg_pred", "seg_test", "seg_train"])
    {'train': 'seg_train', 'test': 'seg_test'}
    >>> find_split_folders(["bus", "freight_train"])
    {}
    """
    plain = [name for word in PLAIN_FOLDERS for name in names if name.casefold() == word]
    folders = {}
    for split in ("train", "test", "validation"):
        candidates = [name for name in names if name_folder_split(name) == split]
        preferred = [name for name in plain if name in candidates]
        if preferred or len(candidates) == 1:
            folders[split] = (preferred or candidates)[0]

    if "train" in folders and (len(folders) > 1 or folders["train"] in plain):
        return folders
    return {}


def parse_partition(name: str) -> dict[str, str]:
    """The columns that Hive, Spark and Arrow store in the names of folders; a missing value is empty.

    >>> parse_partition("year=2024/city=New%20York/part-0.parquet")
    {'year': '2024', 'city': 'New York'}
    """
    columns = {}
    for folder in Path(name).parent.parts:
        column, equals, value = folder.partition("=")
        if column and equals:
            columns[unquote(column)] = "" if value == HIVE_NULL else unquote(value)
    return columns


def find_partition_columns(paths: Sequence[str]) -> list[str]:
    """The columns in the names of folders that all files have, and in which they differ.

    >>> find_partition_columns(["year=2024/city=Oslo/a.csv", "year=2024/city=Rome/a.csv"])
    ['city']
    """
    partitions = [parse_partition(path) for path in paths]
    shared = [name for name in next(iter(partitions), ()) if all(name in x for x in partitions)]
    return [name for name in shared if len({x[name] for x in partitions}) > 1]


def drop_earlier_saves(folder: Path, names: list[str]) -> list[str]:
    """Keeps the Arrow files that `Dataset.save_to_disk` has listed, which leaves those of earlier saves."""
    for part in sorted({Path(name).parent for name in names if name.endswith(".arrow")}):
        state = folder / part / "state.json"
        if not state.exists():
            continue
        try:
            entries = json.loads(state.read_bytes())["_data_files"]
            saved = {str(part / entry["filename"]) for entry in entries}
        except ValueError, KeyError, TypeError:
            raise Refused(f"{state} is damaged: save the data set again") from None

        lost = sorted(saved - set(names))
        if lost:
            raise Refused(
                f"{state} lists {list_names(lost, 3)}, which the folder lacks: copy it again"
            )
        names = [name for name in names if name in saved or Path(name).parent != part]
    return names
