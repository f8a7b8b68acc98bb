"""Splits the decoding of a batch of photographs into jobs for other processes, which do not import JAX."""

import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args

import numpy as np

from jaxdist.data.parallel.batch_pool import BatchPool, Plan
from jaxdist.data.parallel.global_generators import keep_global_generators, seed_example
from jaxdist.data.parallel.layouts import Arrays
from jaxdist.data.parallel.read_ahead import ReadAhead
from jaxdist.errors import Refused
from jaxdist.tasks.image_classification import decoding, opencv_decoding
from jaxdist.tasks.image_classification.crops import ChooseBox, RandomBoxes, Seed
from jaxdist.tasks.image_classification.photograph_sources import select_examples
from jaxdist.utils.result_warnings import warn

Preprocess = Callable[[np.ndarray, np.random.Generator], Any]
Decoder = Literal["pillow", "opencv"]

# A batch has this key for its examples that could be decoded.
IS_DECODED = "is_decoded"

# Streams and evaluations share the processes of a function, for as long as one of them exists.
_pools: weakref.WeakValueDictionary[tuple[int, str], BatchPool] = weakref.WeakValueDictionary()


class Job(NamedTuple):
    """Some photographs to decode.

    Attributes:
      examples: the result of `select_examples`.
      rows: their indices in the whole source, for messages.
      boxes: for each photograph, a function of its width and height that returns the region to crop.
      side: the side in pixels to which the crops are resized.
      seeds: for each photograph, the seed from which that of the user's preprocessing is derived.
    """

    examples: Any
    rows: list[int]
    boxes: Sequence[ChooseBox] | RandomBoxes
    side: int
    seeds: Sequence[Seed]


def make_loader(preprocess: Preprocess | None = None, decoder: Decoder = "pillow") -> ReadAhead:
    """Makes what loads the batches of the plans of this module."""
    if preprocess is not None and not callable(preprocess):
        raise Refused(
            f"preprocess={preprocess!r:.80}: expected a function; write preprocess=lambda image, rng: ..."
        )
    if decoder not in get_args(Decoder):
        raise Refused(f'decoder={decoder!r}: write "pillow" or "opencv"')
    if decoder == "opencv":
        opencv_decoding.check_installed()

    key = (id(preprocess), decoder)
    pool = _pools.get(key)
    if pool is None:
        function = partial(decode, preprocess=preprocess, decoder=decoder)
        pool = BatchPool(function, has_user_code=preprocess is not None)
        _pools[key] = pool
    return ReadAhead(pool)


def plan_crops(source: Any, rows: np.ndarray, boxes: Sequence[ChooseBox], *, side: int) -> Plan:
    """Plans to crop the given regions out of some photographs."""

    def make_chunk(chunk: slice) -> Job:
        return make_job(source, rows[chunk], boxes[chunk], side=side)

    return Plan(len(rows), make_chunk, partial(_describe_row, source, rows))


def plan_random_crops(
    source: Any, rows: np.ndarray, seeds: Sequence[Seed], *, side: int, smallest_crop: float
) -> Plan:
    """Plans to crop a random region out of each of some photographs."""

    def make_chunk(chunk: slice) -> Job:
        boxes = RandomBoxes(seeds[chunk], smallest_crop)
        return make_job(source, rows[chunk], boxes, side=side, seeds=boxes.seeds)

    return Plan(len(rows), make_chunk, partial(_describe_row, source, rows))


def make_job(
    source: Any,
    rows: np.ndarray,
    boxes: Sequence[ChooseBox] | RandomBoxes,
    *,
    side: int,
    seeds: Sequence[Seed] = (),
) -> Job:
    """Locates some photographs, so that another process can read them."""
    return Job(select_examples(source, rows), rows.tolist(), boxes, side, seeds)


def decode(job: Job, *, preprocess: Preprocess | None, decoder: Decoder) -> Arrays:
    """Reads, decodes and crops some photographs, and warns of those that cannot be decoded.

    Returns:
      `image`, uint8 [photographs, side, side, 3]; `is_decoded`, bool [photographs]; and the labels or boxes.
    """
    square = opencv_decoding.square if decoder == "opencv" else decoding.square
    count = len(job.rows)
    examples = job.examples.__getitems__(list(range(count)))
    images = np.zeros((count, job.side, job.side, 3), np.uint8)
    regions = np.tile(np.array([0, 0, 1, 1], np.float32), (count, 1))
    is_decoded = np.ones(count, bool)

    def choose_box(place: int, width: int, height: int) -> decoding.Box:
        box = job.boxes[place](width, height)
        regions[place] = np.divide(box, (width, height, width, height))
        return box

    for place, example in enumerate(examples):
        box = partial(choose_box, place)
        try:
            image = square(example["image"], box, side=job.side, size=example.get("size"))
        except decoding.Unreadable as error:
            warn(f"{_describe(example, job.rows[place])} is left out: {error}")
            is_decoded[place] = False
            continue
        images[place] = image

    if preprocess is not None:
        with keep_global_generators():
            for place in np.flatnonzero(is_decoded).tolist():
                rng = seed_example((*job.seeds[place], 1))
                name = _describe(examples[place], job.rows[place])
                images[place] = _apply_preprocess(preprocess, images[place], rng, name=name)

    make_targets = getattr(job.examples, "targets", None) or _read_labels
    return {"image": images, IS_DECODED: is_decoded, **make_targets(examples, regions)}


def _apply_preprocess(
    preprocess: Preprocess, image: np.ndarray, rng: np.random.Generator, *, name: str
) -> np.ndarray:
    try:
        returned = preprocess(image, rng)
    except Exception as error:
        error.add_note(f"preprocess was given {name}")
        raise
    if isinstance(returned, Mapping):
        raise Refused(
            f"preprocess returns a dict for {name}: expected the image; with Albumentations, write "
            'transform(image=image)["image"]'
        )

    result = np.asarray(returned)
    if result.shape != image.shape or result.dtype != np.uint8:
        raise Refused(
            f"preprocess returns {result.dtype}{list(result.shape)} for {name}: expected "
            f"uint8{list(image.shape)}; leave out resizing, normalizing and ToTensor, because the task does "
            "all that, and convert values from 0 to 255 with image.clip(0, 255).astype(np.uint8)"
        )
    return result


def _read_labels(examples: Sequence[dict[str, Any]], regions: np.ndarray) -> Arrays:
    """The labels of some photographs. A source with boxes has a method `targets` instead."""
    return {"label": np.array([example.get("label", 0) for example in examples], np.int32)}


def _describe_row(source: Any, rows: np.ndarray, place: int) -> str:
    (example,) = select_examples(source, rows[place : place + 1]).__getitems__([0])
    return _describe(example, int(rows[place]))


def _describe(example: dict[str, Any], row: int) -> str:
    if isinstance(example["image"], str | Path):
        return str(example["image"])
    return example.get("origin", f"photograph {row}")
