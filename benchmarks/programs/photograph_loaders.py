"""Loads random crops of photographs with jaxdist, tf.data or PyTorch, for `input_pipeline.py`.

Its arguments are the loader, the place of the data, and the batches of a turn. It answers once after its
first batch, and then after each turn.
"""

import itertools
import json
import math
import random
import socket
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil

BATCH_SIZE = 256
SIDE = 224
AREA = (0.08, 1.0)
RATIO = (3 / 4, 4 / 3)


def load_by_jaxdist(place: str, *, streaming: bool, decoder: str) -> Iterator[Any]:
    """The stream of `jd.tasks.photographs`, prefetched in a thread as in a run."""
    import jaxdist as jd

    task = jd.tasks.photographs(
        8,
        name="tfds:photos",
        model=jd.models.MLP(features=(10,)),
        classes=10,
        side=SIDE,
        batch_size=BATCH_SIZE // 8,
        data_dir=place,
        decoder=decoder,
        streaming=streaming,
    )
    yield task.stream.batch(0)
    with jd.data.prefetch(task.stream.batch, 1) as batches:
        yield from batches


def load_by_tensorflow(place: str) -> Iterator[Any]:
    """Interleaves 16 shards, shuffles 10,000 records, and decodes only the crop of each."""
    import tensorflow as tf

    features = {
        "image": tf.io.FixedLenFeature((), tf.string),
        "label": tf.io.FixedLenFeature((), tf.int64),
    }

    def crop(record: Any) -> Any:
        example = tf.io.parse_single_example(record, features)
        begin, size, _ = tf.image.sample_distorted_bounding_box(
            tf.io.extract_jpeg_shape(example["image"]),
            tf.zeros((0, 0, 4)),
            min_object_covered=0,
            aspect_ratio_range=RATIO,
            area_range=AREA,
            use_image_if_no_bounding_boxes=True,
        )
        window = tf.concat([begin[:2], size[:2]], 0)
        pixels = tf.io.decode_and_crop_jpeg(example["image"], window, channels=3)
        return tf.cast(tf.image.resize(pixels, (SIDE, SIDE)), tf.uint8), example["label"]

    files = tf.data.Dataset.list_files(f"{place}/photos/1.0.0/*-train.*").repeat()
    records = files.interleave(tf.data.TFRecordDataset, 16, num_parallel_calls=tf.data.AUTOTUNE)
    crops = records.shuffle(10_000).map(crop, num_parallel_calls=tf.data.AUTOTUNE)
    return crops.batch(BATCH_SIZE).prefetch(2).as_numpy_iterator()


class JpegFiles:
    """Random crops of the files in a folder, as torchvision makes them with Pillow."""

    def __init__(self, folder: Path) -> None:
        self.files = sorted(folder.iterdir())

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[np.ndarray, int]:
        from PIL import Image

        with Image.open(self.files[index]) as image:
            width = height = math.inf
            while width > image.width or height > image.height:
                area = random.uniform(*AREA) * image.width * image.height
                ratio = math.exp(random.uniform(*map(math.log, RATIO)))
                width = round(math.sqrt(area * ratio))
                height = round(math.sqrt(area / ratio))
            left = random.randint(0, image.width - int(width))
            top = random.randint(0, image.height - int(height))
            region = image.crop((left, top, left + width, top + height))
        return np.array(region.resize((SIDE, SIDE), Image.Resampling.BILINEAR)), index % 10


def load_by_torch(place: str) -> Iterator[Any]:
    """A DataLoader with a persistent process for each core."""
    import torch

    loader = torch.utils.data.DataLoader(
        JpegFiles(Path(place, "files")),
        batch_size=BATCH_SIZE,
        shuffle=True,
        num_workers=len(psutil.Process().cpu_affinity()),
        persistent_workers=True,
    )
    for images, labels in itertools.chain.from_iterable(itertools.repeat(loader)):
        yield images.numpy(), labels.numpy()


def list_processes(process_id: int | None = None) -> list[psutil.Process]:
    """A process, by default this one, and its descendants."""
    process = psutil.Process(process_id)
    return [process, *process.children(recursive=True)]


def count_read_bytes() -> int:
    """The bytes that this program has read from files and pipes."""
    return sum(process.io_counters().read_chars for process in list_processes())


LOADERS = {
    "jaxdist": partial(load_by_jaxdist, streaming=False, decoder="pillow"),
    "streaming": partial(load_by_jaxdist, streaming=True, decoder="pillow"),
    "opencv": partial(load_by_jaxdist, streaming=False, decoder="opencv"),
    "tensorflow": load_by_tensorflow,
    "torch": load_by_torch,
}


def main(loader: str, place: str, turn_batches: str) -> None:
    """Loads the first batch, and then a turn of batches for each line of the input."""
    # The imports are not counted as data.
    if loader == "tensorflow":
        import tensorflow as tensorflow
    if loader == "torch":
        import torch as torch

    channel = socket.socket(fileno=0).makefile("rw")
    earlier_bytes = count_read_bytes()
    batches = LOADERS[loader](place)
    next(batches)
    print(json.dumps({"read_bytes": count_read_bytes() - earlier_bytes}), file=channel, flush=True)
    for _ in channel:
        for _ in range(int(turn_batches)):
            next(batches)
        print(json.dumps({"own_seconds": time.process_time()}), file=channel, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
