"""The regions that training and testing cut out of a photograph.

Szegedy et al., Going Deeper with Convolutions, CVPR 2015. arXiv:1409.4842
Krizhevsky et al., ImageNet Classification with Deep Convolutional Neural Networks, NeurIPS 2012.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from jaxdist.tasks.image_classification.decoding import Box

ChooseBox = Callable[[int, int], Box]
Seed = Sequence[int]

# From Szegedy et al., section 6: the fraction of the area that a crop has, and its aspect ratio.
AREA, RATIO = (0.08, 1.0), (3 / 4, 4 / 3)
# Tests use the central 224 of 256 pixels.
CENTRAL = 224 / 256


@dataclass(frozen=True)
class RandomBoxes:
    """A random crop for each seed. Its generator is made by the process that decodes."""

    seeds: Sequence[Seed]
    smallest: float

    def __getitem__(self, row: int) -> ChooseBox:
        draw = np.random.default_rng(self.seeds[row])
        return partial(random_box, draw=draw, smallest=self.smallest)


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
        ratio = np.exp(draw.uniform(np.log(RATIO[0]), np.log(RATIO[1])))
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
