"""What each process does on its host, with the same work for each: it must not grow with their number.

The file is its own config: a worker in each process trains on images that all processes have in one file.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import grain
import numpy as np
import optax

import jaxdist as jd
from jaxdist.errors import Refused
from jaxdist.fields.images.classifier import classifier

METHODS: Mapping[str, Callable[[int], jd.Algorithm]] = {
    "all_reduce": lambda workers: jd.all_reduce(optax.adam(1e-3)),
    "gossip": lambda workers: jd.gossip(optax.adam(1e-3), jd.topology.ring(workers)),
}
PIXELS, BATCH, IMAGES = 784, 64, 2048  # of an image; images a worker and step; images a worker
NOTES = "JAXDIST_HOST_WORK"


class Used(NamedTuple):
    """What a process has used up to a step.

    Attributes:
      step: the step.
      user: processor seconds of all threads outside the kernel.
      system: those in the kernel.
      peak: the most memory so far, in bytes.
      read: the bytes of all images that it has read.
    """

    step: int
    user: float
    system: float
    peak: int
    read: int


class Images:
    """Images with their labels in a file, which are read one at a time."""

    def __init__(self, file: Path) -> None:
        self.file, self.read = os.open(file, os.O_RDONLY), 0

    def __len__(self) -> int:
        return os.fstat(self.file).st_size // (PIXELS + 1)

    def __getitem__(self, index: Any) -> dict[str, np.ndarray]:
        data = np.frombuffer(os.pread(self.file, PIXELS + 1, int(index) * (PIXELS + 1)), np.uint8)
        self.read += data.size
        return {"image": data[1:], "label": data[0].astype(np.int32)}


class Metered:
    """A stream that writes down what its process has used when it comes to some steps."""

    def __init__(self, stream: Any, images: Images, steps: tuple[int, ...]) -> None:
        self.stream, self.images, self.steps, self.workers = stream, images, steps, stream.workers

    def batch(self, step: int, *, workers: Any = None, examples: slice | None = None) -> Any:
        """The batch of a step."""
        if step in self.steps:
            with Path(os.environ[NOTES], str(os.getpid())).open("a") as file:
                print(json.dumps(used(step, self.images.read)), file=file)
        return self.stream.batch(step, workers=workers, examples=examples)


def used(step: int, read: int) -> Used:
    """What this process has used so far, from the kernel."""
    peak = Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]
    times = os.times()
    return Used(step, times.user, times.system, int(peak) * 1024, read)


def experiment(
    *, file: str, method: str = "all_reduce", workers: int = 1, steps: int = 200
) -> jd.Experiment:
    """Trains an MLP on the images of a file."""
    images = Images(Path(file))
    source: Any = images
    shuffled = grain.MapDataset.source(source).shuffle(seed=0).repeat()
    stream = jd.data.from_grain(shuffled.batch(BATCH * workers), workers=workers)
    functions = classifier(jd.models.MLP(), (PIXELS,), field="image", white=255)
    return jd.Experiment(
        algorithm=METHODS[method](workers),
        task=jd.tasks.Task(
            init=functions.init,
            loss_fn=functions.loss_fn,
            stream=Metered(stream, images, (steps // 4, steps - 1)),
        ),
        steps=steps,
        workers=workers,
        evaluate_every=steps,
        save_every=steps,
        writers=(),
    )


def measure(
    *,
    processes: tuple[int, ...] = (1, 2, 4, 8),
    methods: tuple[str, ...] = ("all_reduce",),
    steps: int = 200,
) -> str:
    """What a process does on its host for a step, with more and more processes.

    Args:
      processes: how many; each has a worker
      methods: all_reduce, gossip
      steps: of each run; the first quarter is not counted
    """
    head = "processes", "CPU ms per step", "kernel ms per step", "peak MB", "bytes read per step"
    parts = []
    for method in methods:
        rows = [[str(count), *row(method, count, steps)] for count in processes]
        lines = [head, ["---", *["---:"] * (len(head) - 1)], *rows]
        table = "\n".join(f"| {' | '.join(line)} |" for line in lines)
        parts.append(f"`jd.{method}`:\n\n{table}")
    return "\n\n".join(parts)


def row(method: str, processes: int, steps: int) -> list[str]:
    """The cells of a run: the most that any of its processes has used."""
    runs = notes(method, processes, steps)
    first, last = ([run[i] for run in runs] for i in (0, -1))
    took = last[0].step - first[0].step

    def most(name: str) -> float:
        pairs = zip(first, last, strict=True)
        return max(getattr(end, name) - getattr(begin, name) for begin, end in pairs) / took

    return [
        f"{1e3 * most('user'):.1f}",
        f"{1e3 * most('system'):.1f}",
        f"{max(end.peak for end in last) / 1e6:.0f}",
        f"{most('read'):,.0f}",
    ]


def notes(method: str, processes: int, steps: int) -> list[list[Used]]:
    """Trains in some processes; returns what each has written down."""
    with tempfile.TemporaryDirectory() as folder:
        images, written = Path(folder, "images"), Path(folder, "notes")
        written.mkdir()
        draw = np.random.default_rng(0)
        records = draw.integers(0, 256, (IMAGES * processes, PIXELS + 1), np.uint8)
        records[:, 0] %= 10
        images.write_bytes(records.tobytes())
        options = ["--file", str(images), "--algorithm", method]
        options += ["--workers", str(processes), "--steps", str(steps)]
        command = [sys.executable, "-m", "jaxdist", "launch", "--processes", str(processes), "--"]
        command += ["train", __file__, "--workdir", f"{folder}/run", *options]
        environment = {**os.environ, "JAX_PLATFORMS": "cpu", NOTES: str(written)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise Refused(f"{' '.join(command)} ended with {done.returncode}: {done.stderr[-500:]}")
        texts = [file.read_text().splitlines() for file in sorted(written.iterdir())]
        return [[Used(*json.loads(line)) for line in lines] for lines in texts]
