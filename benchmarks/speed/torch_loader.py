"""Examples per second of `jd.data.from_torch` and of its DataLoader, which decodes JPEG files.

The two take turns, and starting the processes is not timed.
"""

import itertools
import random
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

import jaxdist as jd

FILES = 256
BATCH_SIZE = 32
WARM_UP_BATCHES = 4


class JpegFiles:
    """Random crops of the images in a folder. An epoch is longer than a measurement."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def __len__(self) -> int:
        return 100_000

    def __getitem__(self, index: int) -> tuple[np.ndarray, int]:
        left = random.randrange(200)
        top = random.randrange(75)
        with Image.open(self.folder / f"{index % FILES}.jpg") as image:
            box = (left, top, left + 300, top + 300)
            crop = image.resize((224, 224), Image.Resampling.BILINEAR, box)
        return np.array(crop), index % 10


def write_images(folder: Path) -> None:
    """Writes smooth noise, which compresses about as well as a photograph."""
    generator = np.random.default_rng(0)
    for number in range(FILES):
        pixels = generator.integers(0, 256, (75, 100, 3), np.uint8)
        Image.fromarray(pixels).resize((500, 375)).save(folder / f"{number}.jpg", quality=90)


def measure_rate(batches: Iterator[Any], count: int) -> float:
    """Returns the examples per second of `count` batches, after a warm-up."""
    for _ in range(WARM_UP_BATCHES):
        next(batches)
    start = time.perf_counter()
    for _ in range(count):
        next(batches)
    return count * BATCH_SIZE / (time.perf_counter() - start)


def measure(*, num_workers: int = 2, rounds: int = 9, batches: int = 40) -> str:
    """Compares `jd.data.from_torch` with its DataLoader; needs PyTorch.

    Args:
      num_workers: the processes of the loader.
      rounds: how often each of the two is timed.
      batches: the batches of one timing.
    """
    import torch

    loader_rates = []
    stream_rates = []
    with tempfile.TemporaryDirectory() as folder:
        write_images(Path(folder))
        loader = torch.utils.data.DataLoader(
            JpegFiles(Path(folder)),
            batch_size=BATCH_SIZE,
            shuffle=True,
            generator=torch.Generator().manual_seed(0),
            num_workers=num_workers,
        )
        stream = jd.data.from_torch(loader, workers=4)
        for _ in range(rounds):
            loader_rates.append(measure_rate(iter(loader), batches))
            stream_rates.append(measure_rate(map(stream.batch, itertools.count()), batches))
            stream.close()

    ratios = np.divide(stream_rates, loader_rates)
    return (
        "| examples per second | `DataLoader` | `from_torch` | ratio | range of the ratio |\n"
        "|---|--:|--:|--:|--:|\n"
        f"| `num_workers={num_workers}` | {np.median(loader_rates):,.0f} | {np.median(stream_rates):,.0f} "
        f"| {np.median(ratios):.2f} | {ratios.min():.2f} to {ratios.max():.2f} |\n\n"
        f"The figures are medians of {rounds} rounds, with PyTorch {torch.__version__}."
    )
