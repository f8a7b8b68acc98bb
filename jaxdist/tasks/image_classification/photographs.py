"""Photographs of any size, decoded and cropped when a batch needs them.

Szegedy et al., Going Deeper with Convolutions, CVPR 2015. arXiv:1409.4842
Krizhevsky et al., ImageNet Classification with Deep Convolutional Neural Networks, NeurIPS 2012.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist.data import split, tfds
from jaxdist.data.randomness import generator
from jaxdist.data.stream import Stream
from jaxdist.errors import Refused
from jaxdist.tasks.image_classification.decoding import Box
from jaxdist.utils.arguments import is_count, is_share
from jaxdist.utils.result_warnings import warn

# From Szegedy et al., section 6: the fraction of the area that a crop has, and its aspect ratio.
AREA, RATIO = (0.08, 1.0), (3 / 4, 4 / 3)
# Tests use the central 224 of 256 pixels.
CENTRAL = 224 / 256
# How many photographs are tried in place of one that cannot be decoded.
TRIES = 50


def load(
    name: str, part: str, *, data_dir: str | os.PathLike[str] | None = None
) -> Sequence[dict[str, Any]]:
    """Opens a split without decoding its images.

    Args:
      name: the name of the data set, see `jd.data.tfds.load`.
      part: the split in TFDS syntax, for example `"train[:90%]"`.
      data_dir: the folder of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.

    Returns:
      A sequence of examples with `image`, the bytes of a JPEG or PNG file, and `label` if the set has one.

    Raises:
      Refused: see `jd.data.tfds.load`.
    """
    path = tfds.find(name, data_dir=data_dir)
    import tensorflow_datasets  # takes seconds

    decoders = {"image": tensorflow_datasets.decode.SkipDecoding()}
    return tfds.open_split(path, name, part, decoders=decoders)


@dataclass(frozen=True, eq=False)
class PhotographStream:
    """Random crops of photographs, split evenly at random over the workers.

    Each crop has 8 % of the area or more, and sides in a ratio of 3:4 to 4:3 (Szegedy et al.), and is resized
    to a square. The order of the photographs is that of `jd.data.Stream`. Photographs and crops depend only
    on the seed and the step, so a run resumes from its step number. Where a photograph cannot be decoded, a
    warning names it, and another one of the same worker takes its place.

    Args:
      source: the photographs, from `load`, `jd.data.image_files.load` or `jd.data.coco.load`.
      workers: the number of workers.
      batch_size: photographs per worker and step.
      side: the side of the crops in pixels.
      seed: the seed of the split, the order and the crops.
      shards: for each worker the indices of its photographs, see `jd.data.split`. None means evenly at
        random.
      smallest_crop: the smallest fraction of the area that a crop may have.

    Raises:
      Refused: a number is not positive, or there are fewer photographs than workers.
    """

    source: Any
    workers: int = field(kw_only=True)
    batch_size: int = field(kw_only=True)
    side: int = field(kw_only=True)
    seed: int = field(kw_only=True)
    shards: Sequence[np.ndarray] | None = field(default=None, kw_only=True)
    smallest_crop: float = field(default=AREA[0], kw_only=True)
    _rows: Stream = field(init=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "side", check_side(self.side))  # the dataclass is frozen
        if not is_share(self.smallest_crop):
            raise Refused(
                f"smallest_crop={self.smallest_crop!r}: expected a share of the area, 0.08 or 0.35"
            )
        rows = np.arange(len(self.source))
        shards = self.shards or split.iid(len(rows), self.workers, seed=self.seed)
        stream = Stream(rows, shards, batch_size=self.batch_size, seed=self.seed)
        object.__setattr__(self, "_rows", stream)

    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> dict[str, np.ndarray]:
        """`image`, uint8 [workers, batch_size, side, side, 3], and `label`, int32 [workers, batch_size].

        Args:
          step: zero or more.
          workers: the workers whose photographs to load. None means all.
          examples: which photographs of each worker to load. None means all.

        Raises:
          Refused: many photographs of a worker were tried, and none can be decoded.
        """
        chosen = range(self.workers) if workers is None else workers
        places = range(self.batch_size)[examples or slice(None)]
        rows = self._rows.batch(step, workers=chosen, examples=examples)
        owners = np.repeat(chosen, len(places))
        # Crops are seeded with three counters and the data order with two, so the two are independent.
        draws = [
            generator(self.seed, step, w * self.batch_size + i, 0) for w in chosen for i in places
        ]
        boxes = [partial(random_box, draw=draw, smallest=self.smallest_crop) for draw in draws]
        batch, missing = decode_or_warn(self.source, rows.ravel(), boxes, self.side)
        for _ in range(TRIES):
            if not len(missing):
                return {k: x.reshape(*rows.shape, *x.shape[1:]) for k, x in batch.items()}
            others = [draws[i].choice(self._rows.shards[int(owners[i])]) for i in missing]
            again = [boxes[i] for i in missing]
            more, still = decode_or_warn(self.source, np.array(others), again, self.side)
            for name, leaf in more.items():
                batch[name][missing] = leaf
            missing = missing[still]
        raise Refused(
            f"{TRIES} photographs of worker {owners[missing[0]]} cannot be decoded (see the warnings): "
            "expected JPEG, PNG or another format that Pillow reads"
        )


def central_batches(
    source: Any,
    *,
    side: int,
    batch_size: int,
    box: Callable[[int, int], Box] | None = None,
) -> Callable[[], Iterator[dict[str, np.ndarray]]]:
    """The central squares of all photographs in order, for `Evaluation.batches`.

    Photographs that cannot be decoded are skipped with a warning.

    Args:
      source: the photographs, from `load` or `jd.data.image_files.load`.
      side: the side in pixels to which the squares are resized.
      batch_size: photographs per batch; the last one may be smaller.
      box: the region to crop in place of the central square, for example `whole_box`.
    """
    cut = box or central_box
    side = check_side(side)
    if not is_count(batch_size):
        raise Refused(f"batch_size={batch_size!r}: expected one or more; write batch_size=256")
    batch_size = int(batch_size)

    def batches() -> Iterator[dict[str, np.ndarray]]:
        rest: dict[str, np.ndarray] = {}
        for start in range(0, len(source), batch_size):
            rows = np.arange(start, min(start + batch_size, len(source)))
            batch, missing = decode_or_warn(source, rows, [cut] * len(rows), side)
            if rest or len(missing):  # batches of another size would be compiled again
                batch = {k: np.delete(x, missing, 0) for k, x in batch.items()}
                batch = {k: np.concatenate([rest.get(k, x[:0]), x]) for k, x in batch.items()}
            if len(batch["label"]) >= batch_size:
                yield {k: x[:batch_size] for k, x in batch.items()}
                batch = {k: x[batch_size:] for k, x in batch.items()}
            rest = batch if len(batch["label"]) else {}
        if rest:
            yield rest

    return batches


def read(
    files: Sequence[str | os.PathLike[str]],
    *,
    side: int,
    box: Callable[[int, int], Box] | None = None,
) -> np.ndarray:
    """The central squares of some images, as tests of a model see them: uint8 [files, side, side, 3].

    Args:
      files: their paths.
      side: `metadata["side"]` of the task.
      box: the region to crop in place of the central square: `whole_box` for `jd.tasks.detection`.

    Raises:
      Refused: one of them cannot be decoded; the message says which, and why.

    Example:
      >>> import tempfile; from PIL import Image
      >>> with tempfile.NamedTemporaryFile(suffix=".png") as file:
      ...     Image.new("L", (40, 30), 200).save(file)
      ...     read([file.name], side=8).shape
      (1, 8, 8, 3)
    """
    from jaxdist.tasks.image_classification import decoding

    def square(file: str | os.PathLike[str]) -> np.ndarray:
        try:
            return decoding.square(Path(file), box or central_box, side=check_side(side))
        except decoding.Unreadable as error:
            raise Refused(f"{os.fspath(file)} cannot be decoded: {error}") from None

    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        return np.stack([*pool.map(square, files)])


def decoded(
    source: Any, rows: np.ndarray, boxes: Sequence[Callable[[int, int], Box]], *, side: int
) -> dict[str, np.ndarray]:
    """Reads some photographs, and decodes them in parallel threads.

    Args:
      source: the photographs, from `load` or `jd.data.image_files.load`.
      rows: their indices.
      boxes: for each photograph, a function of its width and height that returns the region to crop.
      side: the side in pixels to which the result is resized.

    Returns:
      `image`, uint8 [photographs, side, side, 3], and `label`, int32 [photographs].

    Raises:
      Refused: one of them cannot be decoded.
    """
    batch, missing = decode_or_warn(source, rows, boxes, side)
    if len(missing):
        raise Refused(f"{len(missing)} of {len(rows)} photographs cannot be decoded")
    return batch


def decode_or_warn(
    source: Any, rows: np.ndarray, boxes: Sequence[Callable[[int, int], Box]], side: int
) -> tuple[dict[str, np.ndarray], np.ndarray]:
    """Returns a batch as in `decoded`, and the indices of the undecodable images, of which it warns."""
    from jaxdist.tasks.image_classification import decoding

    images = np.zeros((len(rows), side, side, 3), np.uint8)
    regions = np.tile(np.array([0, 0, 1, 1], np.float32), (len(rows), 1))
    examples = source.__getitems__(rows.tolist())

    def decode(place: int) -> str:
        def region(width: int, height: int) -> Box:
            box = boxes[place](width, height)
            regions[place] = np.divide(box, (width, height, width, height))
            return box

        picture, size = examples[place]["image"], examples[place].get("size")
        try:
            images[place] = decoding.square(picture, region, side=side, size=size)
        except decoding.Unreadable as error:
            return str(error)
        return ""

    # Pillow releases the GIL while it decodes.
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        reasons = [*pool.map(decode, range(len(rows)))]
    missing = np.flatnonzero([*map(bool, reasons)])
    for place in missing:
        image = examples[place]["image"]
        name = f"photograph {rows[place]}" if isinstance(image, bytes) else image
        warn(f"{name} is left out: {reasons[place]}", stacklevel=3)
    targets = getattr(source, "targets", _labels)
    return {"image": images, **targets(examples, regions)}, missing


def _labels(examples: Sequence[dict[str, Any]], regions: np.ndarray) -> dict[str, np.ndarray]:
    """The labels of some photographs. A source with boxes has a method `targets` instead."""
    return {"label": np.array([example.get("label", 0) for example in examples], np.int32)}


def random_box(
    width: int, height: int, draw: np.random.Generator, *, smallest: float = AREA[0]
) -> Box:
    """A random crop with at least a given fraction of the area: its left, top, right and bottom edge.

    Example:
      >>> left, upper, right, lower = random_box(400, 300, np.random.default_rng(0))
      >>> bool(0.08 <= (right - left) * (lower - upper) / (400 * 300) <= 1)
      True
    """
    for _ in range(10):
        area = draw.uniform(smallest, AREA[1]) * width * height
        ratio = np.exp(draw.uniform(*np.log(RATIO)))
        across, down = (area * ratio) ** 0.5, (area / ratio) ** 0.5
        if across <= width and down <= height:
            left, upper = draw.uniform(0, width - across), draw.uniform(0, height - down)
            return left, upper, left + across, upper + down
    return central_box(width, height)


def central_box(width: int, height: int) -> Box:
    """The central square of a photograph, with 7/8 of its shorter side.

    Example:
      >>> central_box(400, 320)
      (60.0, 20.0, 340.0, 300.0)
    """
    square = CENTRAL * min(width, height)
    left, upper = (width - square) / 2, (height - square) / 2
    return left, upper, left + square, upper + square


def whole_box(width: int, height: int) -> Box:
    """The whole photograph, which is resized to a square regardless of its aspect ratio."""
    return 0, 0, width, height


def check_side(side: int) -> int:
    """Checks that a side length is a positive number of pixels, and returns it as an int."""
    if not is_count(side):
        raise Refused(f"side={side!r}: expected one or more pixels; write side=224")
    return int(side)
