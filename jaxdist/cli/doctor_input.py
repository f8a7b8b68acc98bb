"""Measures for jaxdist doctor --speed how fast a host brings crops of JPEG files to its devices."""

import tempfile
import time
from pathlib import Path

import jax
import numpy as np
from PIL import Image

from jaxdist.data.parallel.batch_pool import LARGE_BATCH
from jaxdist.data.parallel.read_ahead import count_steps_ahead
from jaxdist.data.prefetching import prefetch
from jaxdist.tasks.image_classification.image_files import ImageFiles
from jaxdist.tasks.image_classification.photographs import PhotographStream
from jaxdist.utils.host_cores import count_own_cores

FILES = 32
HEIGHT = 375
WIDTH = 500
SIDE = 224
SECONDS = 5.0


def measure_rate() -> str:
    """Loads batches as a run does, for a few seconds after the decoding processes have started."""
    devices = jax.local_devices()
    batch_size = -(-LARGE_BATCH // len(devices))
    images_per_step = batch_size * len(devices)
    cores = count_own_cores()

    with tempfile.TemporaryDirectory(prefix="jaxdist-doctor-") as folder:
        source = _write_photographs(Path(folder)).take(np.arange(images_per_step) % FILES)
        stream = PhotographStream(
            source, workers=len(devices), batch_size=batch_size, side=SIDE, seed=0
        )
        with prefetch(stream.batch, 0) as batches:

            def load_batch() -> None:
                jax.block_until_ready(jax.device_put([*next(batches)["image"]], devices))

            for _ in range(1 + count_steps_ahead(images_per_step, cores)):
                load_batch()

            images = 0
            began = time.perf_counter()
            while not images or time.perf_counter() - began < SECONDS:
                load_batch()
                images += images_per_step
            rate = images / (time.perf_counter() - began)

    return (
        f"{rate:,.0f} images/s reach the devices of one process; crops of {SIDE} pixels from JPEG files of "
        f"{WIDTH} x {HEIGHT}; cores that decode: {cores}"
    )


def _write_photographs(folder: Path) -> ImageFiles:
    """Writes enlarged noise, which takes about 100 kB a file."""
    generator = np.random.default_rng(0)
    names = [f"{number}.jpg" for number in range(FILES)]
    for name in names:
        noise = generator.integers(0, 256, (HEIGHT // 4, WIDTH // 4, 3), np.uint8)
        Image.fromarray(noise).resize((WIDTH, HEIGHT)).save(folder / name, quality=90)
    return ImageFiles(folder, names, np.zeros(FILES, np.int32), ["noise"])
