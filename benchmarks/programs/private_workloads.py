"""The models and the random data on which the steps of DP-SGD are timed."""

from typing import NamedTuple

import numpy as np

RECORDS, CLASSES, NOISE_MULTIPLIER, CLIP_NORM, LEARNING_RATE = 8192, 10, 1.0, 1.0, 0.1


class Workload(NamedTuple):
    """Convolutions of 4 x 4 with a stride of 2 and no padding, and then dense layers, with ReLU between."""

    shape: tuple[int, ...]
    channels: tuple[int, ...]
    hidden: tuple[int, ...]
    batch: int
    steps: int


WORKLOADS = {
    "linear": Workload((30,), (), (), batch=64, steps=200),
    "mlp": Workload((784,), (), (128,), batch=256, steps=10),
    "convnet": Workload((28, 28, 1), (16, 32), (32,), batch=256, steps=10),
}


def records(work: Workload) -> tuple[np.ndarray, np.ndarray]:
    """Inputs and labels."""
    random = np.random.default_rng(0)
    return random.random((RECORDS, *work.shape), np.float32), random.integers(
        CLASSES, size=RECORDS, dtype="i"
    )
