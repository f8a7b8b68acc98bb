"""Pages with several handwritten digits, composed on demand, for object detection.

The digits are those of `jd.data.digits`, which were written by people. Their positions and sizes, the paper,
the lines and the noise are drawn at random, so the pages are synthetic.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np

from jaxdist.data.randomness import generator
from jaxdist.data.served_batches import notes_batches
from jaxdist.utils.arguments import check_count

__all__ = ["SceneStream", "held_out_pages"]

Boxes = list[tuple[int, int, int, int]]
# The ranges of the number of digits on a page, and of their height as a fraction of the page.
DIGITS, HEIGHT = (2, 6), (0.14, 0.36)
MOST = DIGITS[1]
# The scanned forms count up to 16 black dots in a pixel; fewer than these are dust.
INK, DUST = 16, 3
# The attempts to find a free place for a digit before it is left out.
TRIES = 10


@dataclass(frozen=True, eq=False)
class SceneStream:
    """Composes the pages of every worker from digits of its own.

    A page depends only on the seed, the step, the worker and its place in the batch, and is not stored. So a
    run resumes from its step number, and never sees a page twice.

    Args:
      images: uint8 [digits, 8, 8, 1], as in `jd.data.digits`.
      labels: int32 [digits].
      shards: for each worker the indices of its digits, see `jd.data.split`.
      batch_size: pages per worker and step.
      side: the side length of a page in pixels.
      seed: the same seed gives the same pages.

    Example:
      >>> from jaxdist import data
      >>> digits = data.digits.load()
      >>> shards = data.split.by_label(digits.train_labels, 5, seed=0)
      >>> stream = SceneStream(
      ...     digits.train_images, digits.train_labels, shards, batch_size=4, side=96, seed=0
      ... )
      >>> batch = stream.batch(0)
      >>> {name: leaf.shape for name, leaf in batch.items()}
      {'image': (5, 4, 96, 96, 1), 'box': (5, 4, 6, 4), 'label': (5, 4, 6), 'crowd': (5, 4, 6)}
      >>> np.unique(batch["label"][1]).tolist()  # -1 where a page has fewer digits
      [-1, 2, 3]
    """

    images: np.ndarray
    labels: np.ndarray
    shards: Sequence[np.ndarray]
    batch_size: int = field(kw_only=True)
    side: int = field(kw_only=True)
    seed: int = field(kw_only=True)

    def __post_init__(self) -> None:
        for name in ("batch_size", "side"):
            object.__setattr__(self, name, check_count(name, getattr(self, name)))  # it is frozen

    @property
    def workers(self) -> int:
        """The number of workers."""
        return len(self.shards)

    @notes_batches
    def batch(
        self, step: int, *, workers: Sequence[int] | None = None, examples: slice | None = None
    ) -> dict[str, np.ndarray]:
        """The pages of a step, as in `pages`, with leaves [workers, batch_size, ...].

        Args:
          step: zero or more.
          workers: the workers whose pages to compose. None means all.
          examples: which pages of each worker to compose. None means all.
        """
        chosen = range(self.workers) if workers is None else workers
        places = range(self.batch_size)[examples or slice(None)]
        made = [
            self.page(generator(self.seed, step, worker, place), self.shards[worker])
            for worker in chosen
            for place in places
        ]
        shape = (len(chosen), len(places))
        return {name: leaf.reshape(*shape, *leaf.shape[1:]) for name, leaf in stacked(made).items()}

    def page(self, draw: np.random.Generator, digits: np.ndarray) -> dict[str, np.ndarray]:
        """Composes a page from some of the digits, by their indices."""
        rows = draw.choice(digits, draw.integers(DIGITS[0], DIGITS[1] + 1))
        return composed(self.images[rows, ..., 0], self.labels[rows], self.side, draw)


def held_out_pages(
    images: np.ndarray, labels: np.ndarray, *, side: int, count: int, batch_size: int
) -> Callable[[], Iterator[dict[str, np.ndarray]]]:
    """Pages of digits that training has not seen, always the same, for `Evaluation.batches`."""
    everything = [np.arange(len(labels))]
    stream = SceneStream(images, labels, everything, batch_size=batch_size, side=side, seed=0)

    def batches() -> Iterator[dict[str, np.ndarray]]:
        for start in range(0, count, batch_size):
            batch = stream.batch(start, examples=slice(0, min(batch_size, count - start)))
            yield {name: leaf[0] for name, leaf in batch.items()}

    return batches


def stacked(pages: Sequence[dict[str, np.ndarray]]) -> dict[str, np.ndarray]:
    """The leaves of all pages, [pages, ...]."""
    return {name: np.stack([page[name] for page in pages]) for name in pages[0]}


def composed(
    images: np.ndarray, labels: np.ndarray, side: int, draw: np.random.Generator
) -> dict[str, np.ndarray]:
    """Writes digits on a page, none over another.

    Returns:
      `image`, uint8 [side, side, 1]; `box`, float32 [6, 4]: the left, top, right and bottom edge of the ink
      of each digit as fractions of the page size; `label`, int32 [6], -1 where there is none; `crowd`, bool
      [6], False.
    """
    from PIL import Image, ImageDraw  # most tasks do not need it

    page = Image.new("L", (side, side))
    pen = ImageDraw.Draw(page)
    for _ in range(draw.integers(0, 5)):
        ends = draw.integers(0, side, 4).tolist()
        pen.line(ends, fill=int(draw.integers(60, 200)), width=int(draw.integers(1, 3)))
    boxes: Boxes = []
    box = np.zeros((MOST, 4), np.float32)
    label = np.full(MOST, -1, np.int32)
    for image, digit in zip(images, labels, strict=True):
        ink = trimmed(image)
        height = side * draw.uniform(*HEIGHT)
        width = height * ink.shape[1] / ink.shape[0] * draw.uniform(0.8, 1.25)
        size = max(round(width), 2), max(round(height), 2)
        place = free_place(boxes, size, side, draw)
        if place is None:
            continue
        written = Image.fromarray(ink).resize(size, Image.Resampling.BICUBIC)
        page.paste(255, place[:2], written)
        box[len(boxes)], label[len(boxes)] = np.divide(place, side), digit
        boxes.append(place)
    paper, black = draw.uniform(150, 250), draw.uniform(0, 90)
    grey = paper + (black - paper) / 255 * np.asarray(page, np.float32)
    grey += draw.standard_normal(grey.shape, np.float32) * draw.uniform(2, 12)
    return {
        "image": np.clip(grey, 0, 255).astype(np.uint8)[..., None],
        "box": box,
        "label": label,
        "crowd": np.zeros(MOST, bool),
    }


def trimmed(image: np.ndarray) -> np.ndarray:
    """Crops a digit to its bounding box, and rescales it to the range 0 to 255."""
    rows, columns = (np.flatnonzero((image >= DUST).any(axis)) for axis in (1, 0))
    ink = image[rows[0] : rows[-1] + 1, columns[0] : columns[-1] + 1]
    return (ink * (255 / INK)).astype(np.uint8)


def free_place(
    boxes: Boxes, size: tuple[int, int], side: int, draw: np.random.Generator
) -> tuple[int, int, int, int] | None:
    """A random place on the page that overlaps no other box; None if none was free."""
    width, height = size
    if width > side or height > side:
        return None
    for _ in range(TRIES):
        left = int(draw.integers(0, side - width + 1))
        upper = int(draw.integers(0, side - height + 1))
        right, lower = left + width, upper + height
        if all(left >= x2 or right <= x1 or upper >= y2 or lower <= y1 for x1, y1, x2, y2 in boxes):
            return left, upper, right, lower
    return None
