"""The cost of loading photographs with jaxdist, tf.data and PyTorch's DataLoader, at two sizes of the data.

The images are synthetic JPEG files of 500 x 375 pixels, with the 110 kB of an average ImageNet file. jaxdist
reads TFRecord shards from an S3 server on loopback, which counts the bytes that it sends. tf.data reads the
same shards, and PyTorch single files, from the local disk; the kernel counts their bytes. All programs run at
once and take turns. CPU times are those of all processes of a program, without the server.

Streaming fetches its next shards in bursts, at the larger size every 20 batches. The timed turns cover one
such period. A shard has a tenth of the images of one of ImageNet, so its cost counts ten times as much.

- The time in the training process limits the rate of a host: 100 µs allow 10,000 images a second. That of
  tf.data is spent in threads that do not hold Python's lock, so it sets no such limit.
- The first batch of tf.data waits for its shuffle buffer of 10,000 records. Without streaming, jaxdist first
  copies the whole split.
"""

import contextlib
import io
import itertools
import math
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import fsspec
import numpy as np
import tensorflow_datasets as tfds
from PIL import Image
from tensorboardX.record_writer import RecordWriter
from tensorflow_datasets.proto import tf_example_pb2

from benchmarks.harness import alternating, environments, program_process, s3_server
from benchmarks.programs import photograph_loaders

SHARD_IMAGES = 128
DISTINCT_IMAGES = 64
WARM_UP_TURNS = 1
POLL_SECONDS = 0.3
IDLE_CPU_SECONDS = 0.05
TITLES = {
    "tensorflow": "tf.data",
    "torch": "PyTorch",
    "jaxdist": "jaxdist",
    "streaming": "`streaming=True`",
    "opencv": '`decoder="opencv"`',
}


def measure(
    *, images: int = 2048, rounds: int = 4, batches: int = 5, loaders: Sequence[str] = tuple(TITLES)
) -> str:
    """Compares the loaders; it installs TensorFlow and PyTorch in environments of their own.

    Args:
      images: the size of the smaller data set; the larger one has ten times as many
      rounds: how often each loader takes a turn
      batches: the batches of 256 images in a turn
      loaders: those to compare
    """
    lines = [
        "| loader | images | images per CPU second | µs per image in the training process "
        "| MB before the first batch | memory (MB) |",
        "|---|--:|--:|--:|--:|--:|",
    ]
    sizes = (images, 10 * images)
    results = {size: compare_loaders(loaders, size, rounds, batches) for size in sizes}
    for loader, size in itertools.product(loaders, sizes):
        figures = " | ".join(map(alternating.figure, results[size][loader]))
        lines.append(f"| {TITLES[loader]} | {size:,} | {figures} |")
    return "\n".join(lines)


def compare_loaders(
    loaders: Sequence[str], images: int, rounds: int, batches: int
) -> dict[str, list[float]]:
    """The figures of each loader for one data set, in the order of the table."""
    sent_sizes: list[int] = []
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        write_data(folder, images)
        bucket = stack.enter_context(serve_data(folder, sent_sizes))

        programs = {}
        first_bytes = {}
        for loader in loaders:
            print(f"starting {loader} with {images:,} images", file=sys.stderr, flush=True)
            is_ours = loader not in ("tensorflow", "torch")
            python = sys.executable if is_ours else environments.interpreter(f"{loader}_input")
            place = f"s3://{s3_server.BUCKET}/data" if is_ours else str(folder)
            command = [python, photograph_loaders.__file__, loader, place, str(batches)]
            variables = {"XDG_CACHE_HOME": str(folder / loader), "JAX_PLATFORMS": "cpu", **bucket}

            sent_sizes.clear()
            programs[loader] = program_process.start(command, variables)
            stack.callback(program_process.stop, programs[loader])
            read_bytes = program_process.answer(programs[loader])["read_bytes"]
            first_bytes[loader] = sum(sent_sizes) if is_ours else read_bytes
            for _ in range(WARM_UP_TURNS):
                take_turn(programs[loader])

        usages: dict[str, list[dict[str, float]]] = {loader: [] for loader in loaders}
        for _, loader in itertools.product(range(rounds + 1), loaders):
            usages[loader].append(take_turn(programs[loader]))

    loaded = rounds * batches * photograph_loaders.BATCH_SIZE
    return {x: summarize_usage(usages[x], loaded, first_bytes[x]) for x in loaders}


def take_turn(program: program_process.Program) -> dict[str, float]:
    """Returns the CPU time of a program after another turn, and its memory; a shared page counts once."""
    usage = program_process.turn(program)
    processes = photograph_loaders.list_processes(program.process.pid)

    # The loader first refills its queue, so that all turns end with the same work in it.
    earlier_seconds = -math.inf
    seconds = count_cpu_seconds(processes)
    while seconds > earlier_seconds + IDLE_CPU_SECONDS:
        time.sleep(POLL_SECONDS)
        earlier_seconds = seconds
        seconds = count_cpu_seconds(processes)

    usage["all_seconds"] = seconds
    usage["memory_bytes"] = sum(process.memory_full_info().pss for process in processes)
    return usage


def count_cpu_seconds(processes: Sequence[Any]) -> float:
    """The CPU time of some processes so far, and of their children that have ended."""
    return sum(sum(process.cpu_times()[:4]) for process in processes)


def summarize_usage(usages: list[dict[str, float]], images: int, first_bytes: int) -> list[float]:
    """The figures of a loader that has loaded some images between its first and its last answer."""
    first, last = usages[0], usages[-1]
    return [
        images / (last["all_seconds"] - first["all_seconds"]),
        1e6 * (last["own_seconds"] - first["own_seconds"]) / images,
        first_bytes / 1e6,
        max(usage["memory_bytes"] for usage in usages) / 1e6,
    ]


def make_jpeg(rng: np.random.Generator) -> bytes:
    """Smooth colors with grain."""
    colors = Image.fromarray(rng.integers(40, 215, (12, 16, 3), np.uint8)).resize((500, 375))
    pixels = np.asarray(colors) + rng.normal(0, 13, (375, 500, 1))
    file = io.BytesIO()
    Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(file, "jpeg", quality=94)
    return file.getvalue()


def write_data(folder: Path, images: int) -> None:
    """Writes the data set `photos` of TFDS, and the same images as files."""
    rng = np.random.default_rng(0)
    jpegs = [make_jpeg(rng) for _ in range(DISTINCT_IMAGES)]
    (folder / "files").mkdir()
    for number in range(images):
        file = folder / "files" / f"{number}.jpg"
        if number < DISTINCT_IMAGES:
            file.write_bytes(jpegs[number])
        else:
            os.link(folder / "files" / f"{number % DISTINCT_IMAGES}.jpg", file)

    data_set = folder / "photos" / "1.0.0"
    data_set.mkdir(parents=True)
    splits = []
    for split, shards in (("train", images // SHARD_IMAGES), ("validation", 1)):
        for shard in range(shards):
            write_shard(data_set / f"photos-{split}.tfrecord-{shard:05}-of-{shards:05}", jpegs)
        lengths = [SHARD_IMAGES] * shards
        size = sum(file.stat().st_size for file in data_set.glob(f"*-{split}.*"))
        splits.append(tfds.core.SplitInfo(name=split, shard_lengths=lengths, num_bytes=size))
    features = {"image": tfds.features.Image(), "label": tfds.features.ClassLabel(num_classes=10)}
    tfds.folder_dataset.write_metadata(
        data_dir=data_set,
        features=tfds.features.FeaturesDict(features),
        split_infos=splits,
        check_data=False,
    )


def write_shard(file: Path, jpegs: Sequence[bytes]) -> None:
    """Writes a TFRecord file, in which the images repeat."""
    writer = RecordWriter(str(file))
    for number in range(SHARD_IMAGES):
        example = tf_example_pb2.Example()
        example.features.feature["image"].bytes_list.value.append(jpegs[number % len(jpegs)])
        example.features.feature["label"].int64_list.value.append(number % 10)
        writer.write(example.SerializeToString())
    writer.close()


@contextlib.contextmanager
def serve_data(folder: Path, sent_sizes: list[int]) -> Iterator[dict[str, str]]:
    """Copies the data set into a bucket, whose server notes the sizes of the shards that it sends."""

    def count_bytes(application: Any) -> Any:
        def serve(environ: dict[str, Any], start_response: Any) -> Iterator[bytes]:
            for part in application(environ, start_response):
                if ".tfrecord" in environ["PATH_INFO"]:
                    sent_sizes.append(len(part))
                yield part

        return serve

    with s3_server.serve_bucket(count_bytes) as variables:
        store = fsspec.filesystem(
            "s3",
            endpoint_url=variables["AWS_ENDPOINT_URL"],
            key=variables["AWS_ACCESS_KEY_ID"],
            secret=variables["AWS_SECRET_ACCESS_KEY"],
        )
        for file in (folder / "photos" / "1.0.0").iterdir():
            store.pipe_file(f"{s3_server.BUCKET}/data/photos/1.0.0/{file.name}", file.read_bytes())
        yield variables
