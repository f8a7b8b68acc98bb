"""Photographs of any size, decoded and cropped when a batch needs them."""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from jaxdist import limits
from jaxdist.data import split, tfds
from jaxdist.data.parallel.batch_pool import Plan
from jaxdist.data.parallel.layouts import Arrays, concatenate
from jaxdist.data.parallel.read_ahead import ReadAhead
from jaxdist.data.parallel.selectable_batches import SelectableBatches
from jaxdist.data.served_batches import notes_batches
from jaxdist.data.stream import Stream
from jaxdist.data.tfds_reading.streamed_batches import StreamedBatches, begin_test_batch
from jaxdist.data.tfds_reading.streamed_records import StreamedRecords
from jaxdist.errors import Refused
from jaxdist.storage.file_versions import FileVersion
from jaxdist.tasks.image_classification import decoding, decoding_jobs
from jaxdist.tasks.image_classification.crops import AREA
from jaxdist.tasks.image_classification.crops import central_box as central_box
from jaxdist.tasks.image_classification.crops import random_box as random_box
from jaxdist.tasks.image_classification.crops import whole_box as whole_box
from jaxdist.tasks.image_classification.decoding import Box
from jaxdist.tasks.image_classification.decoding_jobs import IS_DECODED, Decoder, Preprocess
from jaxdist.utils.arguments import is_count, is_share
from jaxdist.utils.host_cores import count_cores

__all__ = ["PhotographStream", "central_box", "load", "random_box", "read", "whole_box"]

# How many photographs are tried in place of one that cannot be decoded.
TRIES = 50
# An evaluation of streamed data fetches the shards of so many further batches.
TEST_BATCHES_AHEAD = 3


def load(
    name: str, part: str, *, data_dir: str | os.PathLike[str] | None = None, streaming: bool = False
) -> Sequence[dict[str, Any]]:
    """Opens a split without decoding its images.

    Args:
      name: the name of the data set, see `jd.data.tfds.load`.
      part: the split in TFDS syntax, for example `"train[:90%]"`.
      data_dir: the folder of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.
      streaming: fetches shards only while they are read; see docs/scale/streaming.md. `PhotographStream` then
        has another order.

    Returns:
      A sequence of examples with `image`, the bytes of a JPEG or PNG file, and `label` if the set has one.

    Raises:
      Refused: see `jd.data.tfds.load`.
    """
    path = tfds.find(name, data_dir=data_dir)
    import tensorflow_datasets  # takes seconds

    decoders = {"image": tensorflow_datasets.decode.SkipDecoding()}
    return tfds.open_split(path, name, part, decoders=decoders, streaming=streaming)


@dataclass(frozen=True, eq=False)
class PhotographStream:
    """Random crops of photographs, split evenly at random over the workers.

    Each crop has 8 % of the area or more, and sides in a ratio of 3:4 to 4:3 (Szegedy et al.), and is resized
    to a square. The order of the photographs is that of `jd.data.Stream`, or for a source with
    `streaming=True` that of `jd.data.tfds.stream`. Photographs and crops depend only on the seed and the
    step, so a run resumes from its step number. Where a photograph cannot be decoded, a warning names it, and
    another one of the same worker takes its place.

    Unless the job is small, a process on each core decodes the photographs, a few steps ahead.

    Args:
      source: the photographs, from `load`, `jd.data.image_files.load` or `jd.data.coco.load`.
      workers: the number of workers.
      batch_size: photographs per worker and step.
      side: the side of the crops in pixels.
      seed: the seed of the split, the order and the crops.
      shards: for each worker the indices of its photographs, see `jd.data.split`. None means evenly at
        random.
      smallest_crop: the smallest fraction of the area that a crop may have.
      preprocess: `preprocess(image, rng)` changes each crop, uint8 [side, side, 3], in the process that has
        decoded it, and returns one of the same shape. Its random numbers come as in `jd.data.map_examples`.
      decoder: `"opencv"` takes less CPU time for ordinary JPEG files, and needs the extra `opencv`. Like
        tf.data it resizes without antialiasing, so the pixels differ from those of `"pillow"`.
      open_shards: for a source with `streaming=True`, see `jd.data.tfds.stream`.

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
    preprocess: Preprocess | None = field(default=None, kw_only=True)
    decoder: Decoder = field(default="pillow", kw_only=True)
    open_shards: int | None = field(default=None, kw_only=True)
    _rows: Stream | StreamedBatches = field(init=False, repr=False)
    _loader: ReadAhead = field(init=False, repr=False)

    _returns_new_arrays = True
    why_batches_may_differ = (
        "the images, their preprocessing, the split or the seed have changed; if you have deleted a damaged "
        "image file, put an empty file in its place"
    )

    def __post_init__(self) -> None:
        object.__setattr__(self, "side", check_side(self.side))  # the dataclass is frozen
        if not is_share(self.smallest_crop):
            raise Refused(
                f"smallest_crop={self.smallest_crop!r}: expected a share of the area, 0.08 or 0.35"
            )
        object.__setattr__(self, "_rows", self._make_order())
        object.__setattr__(
            self, "_loader", decoding_jobs.make_loader(self.preprocess, self.decoder)
        )

    @property
    def is_streaming(self) -> bool:
        """Whether the source fetches its shards while they are read."""
        return _is_streamed(self.source)

    @property
    def file_versions(self) -> Sequence[FileVersion]:
        """Those of streamed or downloaded shards, which a run compares when it resumes."""
        return getattr(getattr(self.source, "data_source", None), "file_versions", ())

    @notes_batches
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
        chosen = tuple(range(self.workers) if workers is None else workers)
        places = range(self.batch_size)[examples or slice(None)]
        make_plan = partial(self._plan_batch, workers=chosen, places=places)
        batch = self._loader.load(step, make_plan, selection=(chosen, places))

        for row in np.flatnonzero(~batch.pop(IS_DECODED)):
            worker, place = divmod(int(row), len(places))
            substitute = self._decode_substitute(step, chosen[worker], places[place])
            for name, leaf in batch.items():
                leaf[row] = substitute[name][0]
        shape = (len(chosen), len(places))
        return {name: leaf.reshape(*shape, *leaf.shape[1:]) for name, leaf in batch.items()}

    def _make_order(self) -> Stream | StreamedBatches:
        if not self.is_streaming:
            if self.open_shards is not None:
                raise Refused("open_shards is for streaming: write streaming=True, or leave it out")
            rows = np.arange(len(self.source))
            shards = self.shards or split.iid(len(rows), self.workers, seed=self.seed)
            return Stream(rows, shards, batch_size=self.batch_size, seed=self.seed)
        if self.shards is not None:
            raise Refused(
                "shards and streaming=True, which assigns whole files: leave one of them out"
            )
        return StreamedBatches(
            self.source.data_source,
            workers=self.workers,
            batch_size=self.batch_size,
            seed=self.seed,
            open_shards=self.open_shards,
        )

    def _plan_batch(self, step: int, *, workers: Sequence[int], places: range) -> Plan:
        if isinstance(self._rows, StreamedBatches):
            rows = self._rows.begin(step, workers=workers, places=places)
        else:
            rows = self._rows.batch(step, workers=workers)[:, places].ravel()
        seeds = [self._make_seed(step, worker, place) for worker in workers for place in places]
        return decoding_jobs.plan_random_crops(
            self.source, rows, seeds, side=self.side, smallest_crop=self.smallest_crop
        )

    def _make_seed(self, step: int, worker: int, place: int) -> tuple[int, ...]:
        # Crops are seeded with three counters and the data order with two, so the two are independent.
        return int(self.seed), int(step), int(worker) * int(self.batch_size) + place, 0

    def _decode_substitute(self, step: int, worker: int, place: int) -> Arrays:
        """Decodes another photograph of a worker in place of a damaged one."""
        seed = self._make_seed(step, worker, place)
        draw = np.random.default_rng(seed)
        box = partial(random_box, draw=draw, smallest=self.smallest_crop)
        if isinstance(self._rows, StreamedBatches):
            candidates = self._rows.list_neighbors(step, worker=worker, place=place)
        else:
            candidates = self._rows.shards[worker]
        for _ in range(TRIES):
            rows = np.array([draw.choice(candidates)])
            job = decoding_jobs.make_job(self.source, rows, [box], side=self.side, seeds=[seed])
            substitute = decoding_jobs.decode(job, preprocess=self.preprocess, decoder=self.decoder)
            if substitute[IS_DECODED].all():
                return substitute
        raise Refused(
            f"{TRIES} photographs of worker {worker} cannot be decoded (see the warnings): "
            "expected JPEG, PNG or another format that Pillow reads"
        )


def central_batches(
    source: Any,
    *,
    side: int,
    batch_size: int,
    box: Callable[[int, int], Box] | None = None,
) -> Callable[[], Iterable[dict[str, np.ndarray]]]:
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
    batch_size = min(int(batch_size), max(len(source), 1))
    count = -(-len(source) // batch_size)
    loader = decoding_jobs.make_loader()

    def list_rows(numbers: Sequence[int]) -> np.ndarray:
        rows = np.array(numbers, np.int64)[:, None] * batch_size + np.arange(batch_size)
        return rows[rows < len(source)]

    def make_plan(numbers: Sequence[int], place: int) -> Plan:
        rows = list_rows([numbers[place]])
        if _is_streamed(source):
            upcoming = numbers[place + 1 : place + 1 + TEST_BATCHES_AHEAD]
            begin_test_batch(source.data_source, rows, upcoming_rows=list_rows(upcoming))
        return decoding_jobs.plan_crops(source, rows, [cut] * len(rows), side=side)

    def select(numbers: Sequence[int]) -> Iterator[tuple[int, Arrays]]:
        plan = partial(make_plan, numbers)
        for place, number in enumerate(numbers):
            batch = loader.load(place, plan, selection=plan, end=len(numbers))
            is_decoded = batch.pop(IS_DECODED)
            if is_decoded.all():
                yield number, batch
            elif is_decoded.any():
                yield number, {name: x[is_decoded] for name, x in batch.items()}

    def batches() -> SelectableBatches:
        in_order = (batch for _, batch in select(range(count)))
        return SelectableBatches(_fill_batches(in_order, batch_size), count, select)

    return batches


def _fill_batches(batches: Iterable[Arrays], batch_size: int) -> Iterator[Arrays]:
    """Fills short batches from the following ones, because each other size would be compiled."""
    rest: Arrays = {}
    for batch in batches:
        if rest:
            batch = concatenate([rest, batch])
        if len(batch["label"]) >= batch_size:
            yield {name: x[:batch_size] for name, x in batch.items()}
            batch = {name: x[batch_size:] for name, x in batch.items()}
        rest = batch if len(batch["label"]) else {}
    if rest:
        yield rest


def _is_streamed(source: Any) -> bool:
    return isinstance(getattr(source, "data_source", None), StreamedRecords)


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

    def square(file: str | os.PathLike[str]) -> np.ndarray:
        try:
            return decoding.square(Path(file), box or central_box, side=check_side(side))
        except decoding.Unreadable as error:
            raise Refused(f"{os.fspath(file)} cannot be decoded: {error}") from None

    with ThreadPoolExecutor(count_cores()) as pool:
        return np.stack([*pool.map(square, files)])


def decoded(
    source: Any, rows: np.ndarray, boxes: Sequence[Callable[[int, int], Box]], *, side: int
) -> dict[str, np.ndarray]:
    """Reads and decodes some photographs; many of them in parallel processes.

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
    plan = decoding_jobs.plan_crops(source, rows, boxes, side=side)
    batch = decoding_jobs.make_loader().load_alone(plan)
    is_decoded = batch.pop(IS_DECODED)
    return batch, np.flatnonzero(~is_decoded)


def check_side(side: int) -> int:
    """Checks that a side length is a positive number of pixels, and returns it as an int."""
    if not is_count(side):
        raise Refused(f"side={side!r}: expected one or more pixels; write side=224")
    limits.check(limits.SIDE, side, "the side of the images")
    return int(side)
