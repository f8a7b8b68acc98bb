"""Presents a text data set of TFDS as records, like those of a JSON file."""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.data import tfds
from jaxdist.data.tfds_reading.folder import Folder
from jaxdist.errors import Refused

ROWS_AT_ONCE = 256


class TfdsSplit:
    """The examples of a data source of TFDS, with texts in place of its bytes."""

    def __init__(self, source: Any, encoding: str | None) -> None:
        self._source = source
        self._encoding = encoding or "utf-8"

    @property
    def name(self) -> str:
        """What messages call it."""
        return f"the split {self._source.split!r} of {tfds.PREFIX}{self._source.dataset_info.name}"

    def __len__(self) -> int:
        return len(self._source)

    def __iter__(self) -> Iterator[dict[str, Any]]:
        rows = range(len(self))
        for start in rows[::ROWS_AT_ONCE]:
            for example in self._source.__getitems__(list(rows[start : start + ROWS_AT_ONCE])):
                yield self._make_record(example, self._source.dataset_info.features)

    def _make_record(self, example: Mapping[str, Any], features: Any) -> dict[str, Any]:
        """Names nested features by their paths, and makes a list of each sequence, such as messages."""
        from tensorflow_datasets.core.features import Sequence

        record = {}
        for name, value in sorted(example.items()):
            if not isinstance(value, Mapping):
                record[name] = self._decode_texts(value)
            elif isinstance(features[name], Sequence):
                # TFDS stores a list of dicts as a dict of lists.
                columns = self._make_record(value, features[name].feature)
                items = zip(*columns.values(), strict=False)
                record[name] = [dict(zip(columns, item, strict=True)) for item in items]
            else:
                nested = self._make_record(value, features[name])
                record.update({f"{name}/{key}": item for key, item in nested.items()})
        return record

    def _decode_texts(self, value: Any) -> Any:
        if isinstance(value, bytes):
            # An invalid byte is reported later, with its record, if the field is used.
            return value.decode(self._encoding, "surrogateescape")
        if isinstance(value, list) or (isinstance(value, np.ndarray) and value.dtype.kind in "OS"):
            return [self._decode_texts(item) for item in value]
        return value


def resolve(data: Any, *, encoding: str | None, splits: tuple[str, ...] = ("train",)) -> Any:
    """Converts `"tfds:NAME"` or a data source of TFDS to records; anything else is returned as it is.

    Args:
      data: the argument `file` or `held_out` of `jd.tasks.text`.
      encoding: that of the texts. None means UTF-8.
      splits: a name stands for the first of these splits that the data set has.
    """
    # The command line gives a list.
    item = data[0] if isinstance(data, list | tuple) and len(data) == 1 else data
    if (
        isinstance(item, str | Path)
        and str(item).startswith(tfds.PREFIX)
        and not os.path.exists(item)
    ):
        return TfdsSplit(_open_first_split(str(item), splits), encoding)
    if hasattr(item, "dataset_info") and hasattr(item, "__getitems__"):
        return TfdsSplit(item, encoding)
    return data


def _open_first_split(name: str, splits: tuple[str, ...]) -> Any:
    from jaxdist.data.tfds_reading import description

    folder = Folder(tfds.find(name), name)
    available = list(description.read_info(folder).splits)
    for split in splits:
        if split in available:
            return description.open_source(folder, split)
    raise Refused(
        f"{name} has no split {' or '.join(splits)}, but {', '.join(available)}: write "
        f'jd.data.tfds.data_source("{name}", "SPLIT") in place of its name'
    )
