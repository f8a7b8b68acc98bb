"""Opens a split from the data set's own description: `dataset_info.json` and `features.json`."""

import importlib.util
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow_datasets as tfds
from google.protobuf.json_format import MessageToDict
from tensorflow_datasets.core import dataset_info, read_only_builder, splits
from tensorflow_datasets.core.data_sources.array_record import ArrayRecordDataSource

from jaxdist import limits
from jaxdist.data.tfds_reading import records
from jaxdist.data.tfds_reading.features import decode_colors_in_sources
from jaxdist.data.tfds_reading.folder import Folder
from jaxdist.data.tfds_reading.streamed_records import StreamedRecords
from jaxdist.errors import Refused

FEATURES = "features.json"


def open_source(
    folder: Folder, split: Any, *, decoders: Any = None, streaming: bool = False
) -> Any:
    """Makes TFDS's data source of a split, whatever the format and the place of its files."""
    info = read_info(folder)
    instructions = resolve_split(info, split, name=folder.name)
    file_format = info.as_proto.file_format or "tfrecord"

    # This class opens no file yet, and decodes whatever its `data_source` returns.
    source = ArrayRecordDataSource(info, split=split, decoders=decoders)
    open_records = StreamedRecords if streaming else records.open_records
    source.data_source = open_records(folder, instructions, file_format=file_format)
    return source


def read_info(folder: Folder) -> Any:
    """Reads the `DatasetInfo` of a data set."""
    local_folder = folder.fetch_metadata()
    features = _read_features(folder)
    if importlib.util.find_spec("tensorflow") is None:
        features = _replace_media(features)

    try:
        proto = dataset_info.read_proto_from_builder_dir(local_folder)
        proto.features.CopyFrom(tfds.features.FeatureConnector.from_json(features).to_proto())
        info = read_only_builder.ReadOnlyBuilder(local_folder, info_proto=proto).info
        decode_colors_in_sources(info.features)
        return info
    except ImportError as error:
        raise Refused(
            f"the features of {folder.name} need a missing package ({_join_lines(error)}): run pip install "
            "'jaxdist[prepare]'"
        ) from None
    except ValueError as error:
        raise Refused(
            f"TFDS cannot read the description in {folder.path}: {_join_lines(error)[:300]}"
        ) from None


def resolve_split(info: Any, split: Any, *, name: str) -> Sequence[Any]:
    """Lists the parts of files that a split consists of, as `FileInstruction`s of TFDS."""
    if not isinstance(split, str | splits.AbstractSplit):
        raise Refused(
            f'split={split!r:.80} of {name}: expected one split; write "train", or '
            'tfds.even_splits("train", 2)[0]'
        )
    try:
        instructions = info.splits[split].file_instructions
        if not instructions:
            raise Refused("it has no examples")
    except (ValueError, KeyError) as error:
        sizes = ", ".join(f"{part} ({each.num_examples})" for part, each in info.splits.items())
        raise Refused(
            f"split={split!r} of {name}: {_join_lines(error)}; there are: {sizes}"
        ) from None
    return instructions


def read_sample_rate(folder: Folder, feature: str) -> int | None:
    """Reads the sample rate of an audio feature, which `read_info` loses without TensorFlow."""
    node = _read_features(folder)
    for key in ("featuresDict", "features", feature, "audio"):
        node = node.get(key, {})
    return int(node.get("sampleRate", 0)) or None


def _read_features(folder: Folder) -> Any:
    return limits.parsed_json(folder.fetch_file(FEATURES).read_bytes(), folder.path / FEATURES)


def _replace_media(node: Any) -> Any:
    """Describes audio and video as what is stored, because their own classes import TensorFlow."""
    if not isinstance(node, dict):
        return node
    if "pythonClassName" in node and "audio" in node:
        return MessageToDict(_describe_audio(node["audio"]).to_proto())
    if "pythonClassName" in node and "video" in node:
        return MessageToDict(_describe_video(node["video"]).to_proto())
    return {key: _replace_media(value) for key, value in node.items()}


def _describe_audio(audio: dict[str, Any]) -> Any:
    if audio.get("lazyDecode"):  # the bytes of a file
        return tfds.features.Tensor(shape=(), dtype=np.str_)
    samples = tfds.features.Tensor(
        shape=_parse_shape(audio),
        dtype=np.dtype(audio["dtype"]),
        encoding=audio.get("encoding", "none"),
    )
    return samples


def _describe_video(video: dict[str, Any]) -> Any:
    length, *frame_shape = _parse_shape(video)
    frame = tfds.features.Image(
        shape=tuple(frame_shape), dtype=np.dtype(video.get("dtype", "uint8"))
    )
    return tfds.features.Sequence(frame, length=length)


def _parse_shape(feature: dict[str, Any]) -> tuple[int | None, ...]:
    sizes = map(int, feature["shape"]["dimensions"])
    return tuple(None if size < 0 else size for size in sizes)


def _join_lines(error: Exception) -> str:
    return " ".join(str(error).split())
