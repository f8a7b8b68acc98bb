"""Selects some examples of a source of photographs in a form that is cheap to send to another process."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist.data.tfds_reading.selection import Selection
from jaxdist.errors import Refused

Example = dict[str, Any]
MakeTargets = Callable[[Sequence[Example], np.ndarray], dict[str, np.ndarray]]


class LoadedExamples(NamedTuple):
    """Examples that the training process has read.

    Attributes:
      examples: each has `image`, a path or the bytes of a file.
      targets: `targets(examples, regions)` returns what a batch has besides the images. None means labels.
    """

    examples: Sequence[Example]
    targets: MakeTargets | None = None

    def __getitems__(self, rows: Sequence[int]) -> list[Example]:
        return [self.examples[row] for row in rows]


class RecordExamples(NamedTuple):
    """Records of TFDS, which the process that decodes them also reads and parses.

    Attributes:
      records: their locations.
      read_annotations: returns what an example has besides `image`, from the fields of its record.
      targets: as in `LoadedExamples`.
    """

    records: Selection
    read_annotations: Callable[[Mapping[str, Any]], Example]
    targets: MakeTargets | None = None

    def __getitems__(self, rows: Sequence[int]) -> list[Example]:
        return [self._parse(row) for row in rows]

    def _parse(self, row: int) -> Example:
        from google.protobuf.message import DecodeError
        from tensorflow_datasets.proto import tf_example_pb2

        messages: Any = tf_example_pb2
        origin = self.records.describe(row)
        try:
            fields = messages.Example.FromString(self.records[row]).features.feature
        except DecodeError:
            raise Refused(f"{origin} is damaged: copy the file again") from None
        image = next(iter(fields["image"].bytes_list.value), b"")
        return {"image": image, "origin": origin, **self.read_annotations(fields)}


def select_examples(source: Any, rows: np.ndarray) -> Any:
    """Returns a source of only these rows.

    The sources of jaxdist send just the locations of the images. Of any other, this process reads them.
    """
    if hasattr(source, "select_examples"):
        return source.select_examples(rows)
    if _has_plain_records(source):
        return RecordExamples(source.data_source.take(rows), _read_label)
    return LoadedExamples(source.__getitems__(rows.tolist()), getattr(source, "targets", None))


def _has_plain_records(source: Any) -> bool:
    """Whether a source comes from `photographs.load`, and has a single integer as its label, or none."""
    if not hasattr(getattr(source, "data_source", None), "take"):
        return False
    if list(source.decoders or ()) != ["image"]:
        return False
    features = source.dataset_info.features
    if "label" not in features:
        return True
    label = features["label"]
    return label.shape == () and np.issubdtype(label.np_dtype, np.integer)


def _read_label(fields: Mapping[str, Any]) -> Example:
    return {"label": next(iter(fields["label"].int64_list.value), 0)}
