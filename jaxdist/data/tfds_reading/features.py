"""Decodes single features of serialized examples.

TFDS's decoder for NumPy takes whole examples, and fails on sequences of images and of encoded tensors.
So this module follows the nesting, and TFDS decodes the leaves.
"""

import io
import itertools
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import tensorflow_datasets as tfds
from PIL import Image
from tensorflow_datasets.proto import tf_example_pb2

Fields = Mapping[str, Any]  # the lists of values in a `tf.train.Example`, by name
COLOR_MODES = {1: "L", 2: "LA", 3: "RGB", 4: "RGBA"}
INDEXED_MODES = ("1", "P")  # Pillow's arrays of these hold bits and indices in place of colors.
# The weights of red, green and blue in the gray of TensorFlow's PNG decoder, in units of 2**-15.
GRAY_WEIGHTS = (9797, 19234, 3737)


class Leaf(NamedTuple):
    """A feature that contains no others.

    Attributes:
      keys: the keys that lead to it.
      connector: TFDS's description of it.
      depth: the number of sequences around it.
    """

    keys: Sequence[str]
    connector: Any
    depth: int

    @property
    def name(self) -> str:
        """Its path, such as `objects/label`."""
        return "/".join(self.keys)

    @property
    def is_string(self) -> bool:
        """Whether it holds texts or bytes."""
        is_tensor = isinstance(self.connector, tfds.features.Tensor)
        return is_tensor and np.dtype(self.connector.np_dtype).kind in "OSU"

    @property
    def is_image(self) -> bool:
        """Whether it holds encoded images."""
        return isinstance(self.connector, tfds.features.Image)

    @property
    def is_label(self) -> bool:
        """Whether it is the class of a whole example."""
        return self.depth == 0 and isinstance(self.connector, tfds.features.ClassLabel)


def list_leaves(connector: Any, path: Sequence[str] = (), *, depth: int = 0) -> Iterator[Leaf]:
    """Yields the leaves of the features of a data set."""
    if isinstance(connector, tfds.features.Sequence):
        yield from list_leaves(connector.feature, path, depth=depth + 1)
    elif isinstance(connector, tfds.features.FeaturesDict):
        for key in sorted(connector.keys()):
            yield from list_leaves(connector[key], (*path, key), depth=depth)
    else:
        yield Leaf(path, connector, depth)


def read_fields(source: Any, rows: Sequence[int]) -> list[Fields]:
    """Reads some examples of a data source without decoding them."""
    messages: Any = tf_example_pb2
    records = source.data_source.__getitems__(list(rows))
    return [messages.Example.FromString(record).features.feature for record in records]


def decode(leaf: Leaf, fields: Fields) -> Any:
    """Decodes a feature of one example.

    Returns:
      A number, a text, bytes or an array; None for an optional feature that is missing. A sequence is an
      array if its items are numeric and of one shape, and otherwise a list.
    """
    spec = leaf.connector.get_serialized_info()
    if isinstance(spec, Mapping):  # such as the shape and the bytes of a tensor
        keys = [f"{leaf.name}/{part}" for part in spec]
        parts = [_read_items(fields, f"{leaf.name}/{part}", spec[part]) for part in spec]
        items = [dict(zip(spec, item, strict=True)) for item in zip(*parts, strict=True)]
    else:
        keys = [leaf.name]
        items = _read_items(fields, leaf.name, spec)

    if leaf.depth == 0:
        return _decode_item(leaf.connector, items[0]) if len(items) else None

    if not isinstance(items, np.ndarray) or items.dtype == object:
        items = _stack_items(leaf.connector, [_decode_item(leaf.connector, x) for x in items])
    for level in reversed(range(leaf.depth - 1)):
        lengths = fields[f"{keys[0]}/ragged_row_lengths_{level}"].int64_list.value
        bounds = itertools.pairwise([0, *itertools.accumulate(lengths)])
        items = [items[start:end] for start, end in bounds]
    return items


def decode_colors_in_sources(connector: Any) -> None:
    """Lets TFDS's data sources with these features decode images of any depth as TensorFlow does."""
    for leaf in list_leaves(connector):
        feature = leaf.connector
        if leaf.is_image and feature.np_dtype in (np.uint8, np.uint16):
            feature.decode_example_np = partial(_decode_in_source, feature)


def _read_items(fields: Fields, key: str, spec: Any) -> np.ndarray:
    """Reads the stored values of a feature as `[items, ...]`, with all sequences flattened."""
    if key not in fields:
        key = f"{key}/ragged_flat_values"
    kind = fields[key].WhichOneof("kind") if key in fields else None
    if kind is None:
        return np.empty(0, object)

    stored = getattr(fields[key], kind).value
    if kind == "bytes_list":
        values = np.array(list(stored), object)
    else:
        stored_dtype = np.int64 if kind == "int64_list" else np.float32
        values = np.array(stored, stored_dtype).astype(spec.np_dtype)

    if None in spec.shape:
        return values.reshape(1, *(-1 if size is None else size for size in spec.shape))
    return values.reshape(-1, *spec.shape)


def _decode_item(connector: Any, item: Any) -> Any:
    if isinstance(connector, tfds.features.Image):
        return _decode_image(connector, item)
    if isinstance(connector, tfds.features.Text) and isinstance(item, bytes):
        return item.decode()
    if type(item) is np.uint64:
        return item
    if isinstance(item, np.generic):
        item = item.item()  # as in TFDS's data sources
    return connector.decode_example_np(item)


def _decode_image(connector: Any, encoded: bytes) -> np.ndarray:
    """Decodes an image to the channels and the depth of its description, as TensorFlow does."""
    channels = connector.shape[-1]
    with Image.open(io.BytesIO(encoded)) as image:
        if image.mode in INDEXED_MODES and connector.np_dtype in (np.uint8, np.uint16):
            return _look_up_colors(image, connector)
        if _is_too_deep(image, connector):
            return _keep_upper_bytes(image, connector)
        if connector.np_dtype == np.uint16 and channels == 1:
            return np.asarray(image, np.uint16)[..., None]
        # TFDS prefers OpenCV, which gives four channels to any PNG with transparency.
        is_plain_png = image.format == "PNG" and image.mode == COLOR_MODES.get(channels)
        is_converted = channels not in (None, len(image.getbands()))
        if connector.np_dtype == np.uint8 and (is_plain_png or is_converted):
            return np.atleast_3d(np.asarray(image.convert(COLOR_MODES[channels])))
    return connector.decode_example_np(encoded)


def _look_up_colors(image: Image.Image, connector: Any) -> np.ndarray:
    """The pixels of a one-bit or palette image."""
    channels = connector.shape[-1]
    if channels is None:
        channels = 1 if image.mode == "1" else 3 + image.has_transparency_data

    pixels = np.asarray(image.convert("RGBA"))
    if channels <= 2:
        gray = (pixels[..., :3] @ np.array(GRAY_WEIGHTS)) >> 15
        pixels = np.dstack([gray, pixels[..., 3]])
    scale = np.iinfo(connector.np_dtype).max // 255
    return pixels[..., :channels].astype(connector.np_dtype) * scale


def _is_too_deep(image: Image.Image, connector: Any) -> bool:
    return image.mode.startswith("I;16") and connector.np_dtype == np.uint8


def _keep_upper_bytes(image: Image.Image, connector: Any) -> np.ndarray:
    """The pixels of a grayscale image of 16 bits in 8 bits."""
    gray = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    return np.atleast_3d(np.asarray(gray.convert(COLOR_MODES[connector.shape[-1] or 1])))


def _decode_in_source(connector: Any, encoded: bytes) -> np.ndarray:
    with Image.open(io.BytesIO(encoded)) as image:
        if image.mode in INDEXED_MODES:
            return _look_up_colors(image, connector)
        if _is_too_deep(image, connector):
            return _keep_upper_bytes(image, connector)
    return type(connector).decode_example_np(connector, encoded)


def _stack_items(connector: Any, items: list[Any]) -> Any:
    if np.dtype(connector.np_dtype).kind not in "biuf":
        return items
    if not items:
        return np.empty((0, *(size or 0 for size in connector.shape)), connector.np_dtype)
    shapes = {np.shape(item) for item in items}
    return np.stack(items) if len(shapes) == 1 else items
