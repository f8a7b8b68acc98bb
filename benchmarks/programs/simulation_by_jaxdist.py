"""The federated job as a run of configs/vision_cifar10.py, with its records and its checkpoint."""

import contextlib
import dataclasses
import runpy
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import simulation_job as jobs

import jaxdist as jd
from jaxdist.run.writers.base import Run, Writer

CONFIG = Path(__file__).parents[2] / "configs/vision_cifar10.py"


@contextlib.contextmanager
def report_evaluations(run: Run) -> Iterator[Writer]:
    """A writer that passes each test accuracy on to the benchmark."""

    def write(step: int, record: dict[str, float]) -> None:
        if "test/accuracy" in record:
            jobs.report_accuracy(record["test/accuracy"])

    yield Writer(write)


def main() -> None:
    """Trains the job."""
    job = jobs.read_job()
    config = runpy.run_path(str(CONFIG))
    shards = list(np.arange(len(job.labels)).reshape(-1, jobs.CLIENT_IMAGES))
    task = jd.tasks.images(
        {"image": job.images, "label": job.labels},
        {"image": job.test_images, "label": job.test_labels},
        workers=len(shards),
        batch_size=jobs.BATCH_SIZE,
        split="iid",
        concentration=0,
        seed=0,
        white=255,
        model=config["CNN"](),
        mean=job.mean.tolist(),
        std=job.std.tolist(),
        test_batch_size=jobs.TEST_BATCH_SIZE,
    )
    params = {
        name: {"kernel": kernel, "bias": np.zeros(kernel.shape[-1], np.float32)}
        for name, kernel in zip(jobs.LAYERS, job.kernels, strict=True)
    }
    stream = dataclasses.replace(task.stream, shards=shards)
    task = task._replace(init=lambda key: {"params": params}, stream=stream)

    rounds, workers = job.cohorts.shape
    experiment = config["federate"](
        task, workers=workers, rounds=rounds, learning_rate=jobs.LEARNING_RATE, seed=0
    )
    writers = (*experiment.writers, report_evaluations)
    jd.train(dataclasses.replace(experiment, writers=writers), "run")


if __name__ == "__main__":
    main()
