"""The job that benchmarks/accelerators/simulation.py gives to each simulator, and how one reports on it."""

import json
import sys
import time
from pathlib import Path
from typing import NamedTuple

import numpy as np

LOCAL_STEPS = 5
BATCH_SIZE = 10
CLIENT_IMAGES = LOCAL_STEPS * BATCH_SIZE
LEARNING_RATE = 0.1
EVALUATION_ROUNDS = 10
TEST_BATCH_SIZE = 1000
DROPOUTS = 0.25, 0.5
LAYERS = "Conv_0", "Conv_1", "Dense_0", "Dense_1"


class Job(NamedTuple):
    """The data and the start, which are the same for all simulators.

    Attributes:
      images: uint8 [clients * 50, 32, 32, 3], client by client.
      labels: int32 [clients * 50].
      test_images: like `images`.
      test_labels: like `labels`.
      mean: of each channel, for pixels from 0 to 1.
      std: of each channel.
      cohorts: the clients of each round, int32 [rounds, clients in a round].
      kernels: the initial kernel of each layer, in the layout of Flax. The biases start at zero.
    """

    images: np.ndarray
    labels: np.ndarray
    test_images: np.ndarray
    test_labels: np.ndarray
    mean: np.ndarray
    std: np.ndarray
    cohorts: np.ndarray
    kernels: list[np.ndarray]


def write_job(job: Job, file: Path) -> None:
    """Stores a job for `read_job`."""
    arrays = job._asdict()
    kernels = dict(zip(LAYERS, arrays.pop("kernels"), strict=True))
    np.savez(file, **arrays, **kernels)


def read_job() -> Job:
    """The job in the file that the command line names."""
    arrays = dict(np.load(sys.argv[1]))
    return Job(kernels=[arrays.pop(name) for name in LAYERS], **arrays)


def report_accuracy(accuracy: float) -> None:
    """Appends the result of an evaluation, and its time, to a file in the current folder."""
    with Path("evaluations.jsonl").open("a", encoding="utf-8") as file:
        print(json.dumps([time.monotonic(), float(accuracy)]), file=file)
