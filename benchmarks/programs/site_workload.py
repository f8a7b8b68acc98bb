"""What the sites of the benchmark `sites` train, in any framework: an MLP that reproduces its inputs."""

import json
import time

import numpy as np

LAYERS, WIDTH, BATCH, PERIOD, FRAGMENTS = 10, 320, 4, 10, 2
INNER_RATE, OUTER_RATE, OUTER_MOMENTUM = 1e-4, 0.7, 0.9
MODEL_BYTES, STEP_SECONDS, LIGHTHOUSE_PORT = 4 * LAYERS * WIDTH**2, 0.4, 9001


def matrices():
    """The initial parameters."""
    shape = LAYERS, WIDTH, WIDTH
    return [x / WIDTH**0.5 for x in np.random.default_rng(0).standard_normal(shape, np.float32)]


def examples(site, step):
    """The batch of a site."""
    return np.random.default_rng([site, step]).standard_normal((BATCH, WIDTH), np.float32)


def record(file, **values):
    """Appends a line to a JSON Lines file."""
    with open(file, "a", encoding="utf-8") as lines:
        print(json.dumps(values), file=lines)


def accelerator(site):
    """Records that a step begins, and sleeps as if an accelerator computed it."""
    record(f"steps{site}.jsonl", time=time.monotonic())
    time.sleep(STEP_SECONDS)
