"""Each process of a job reads the examples of its own workers, also where nobody else could."""

import json

import numpy as np
import pytest
import runs

import jaxdist as jd
from jaxdist.cli import main

pytestmark = [pytest.mark.processes, pytest.mark.slow]

# Workers 0 and 1 are in process 0, workers 2 and 3 in process 1. Each process writes what it reads.
CONFIG = '''"""Four workers find the mean of their numbers."""

import json
from pathlib import Path

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax

import jaxdist as jd

FOLDER = Path({folder!r})


def note(kind, read):
    with Path(FOLDER, f"{{kind}}_{{jax.process_index()}}").open("a") as lines:
        print(json.dumps(read), file=lines)


class Noting(np.ndarray):
    """Numbers that note which of them are read."""

    kind = "arrays"

    def take(self, rows, axis=None):
        note(self.kind, rows.ravel().tolist())
        return np.asarray(self).take(rows, axis=axis)

    def __getitem__(self, index):
        if isinstance(index, int):
            note(self.kind, [index])
        return np.asarray(self)[index]


class Arrays(jd.data.Stream):
    """A stream that notes which examples it reads."""

    def __post_init__(self):
        super().__post_init__()
        object.__setattr__(self, "examples", self.examples.view(Noting))


def hospital(workers):
    """The numbers of some workers from their folders, which no other process has."""
    folders = [FOLDER / f"process_{{jax.process_index()}}" / f"worker_{{i}}" for i in workers]
    return np.concatenate([np.load(folder / "numbers.npy") for folder in folders])


def experiment(*, kind: str = "arrays") -> jd.Experiment:
    """Trains on arrays, on a data set of Grain, or on files that each process has for itself."""
    workers = 1 if kind in ("spread", "examples") else 4
    shards = [np.arange(24 // workers) + 24 // workers * i for i in range(workers)]
    if kind == "hospitals":
        first = 2 * jax.process_index()
        mine = jd.data.Stream(hospital([first, first + 1]), shards[:2], batch_size=6, seed=0)
        stream = jd.data.ProcessLocal(mine, workers=4)
    elif kind == "grain":
        numbers = np.arange(24, dtype=np.float32).view(Noting)
        numbers.kind = kind
        ordered = grain.MapDataset.source(numbers).repeat()
        stream = jd.data.from_grain(ordered.batch(24), workers=4)
    else:
        numbers = np.arange(24, dtype=np.float32)
        stream = Arrays(numbers, shards, batch_size=len(shards[0]), seed=0)
        stream.examples.kind = kind

    def loss_fn(x, batch, key):
        places = jnp.arange(1, len(batch) + 1, dtype=jnp.float32)  # every example has its own weight
        return jnp.mean(places * (x - batch) ** 2), {{}}

    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.02)),
        task=jd.tasks.Task(init=lambda key: jnp.zeros(()), loss_fn=loss_fn, stream=stream),
        steps=20,
        steps_per_call=5,
        workers=workers,
        save_every=20,
        execution=jd.Execution(
            model_axes=(("fsdp", 2),) if kind == "spread" else (), spread_examples="auto"
        ),
    )
'''
KINDS = ("arrays", "grain", "spread", "examples")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A run of each kind in two processes."""
    made = tmp_path_factory.mktemp("data")
    for worker in range(4):
        place = made / f"process_{worker // 2}" / f"worker_{worker}"
        place.mkdir(parents=True)
        np.save(place / "numbers.npy", 6 * worker + np.arange(6, dtype=np.float32))
    config = made / "mean.py"
    config.write_text(CONFIG.format(folder=str(made)))
    for kind in (*KINDS, "hospitals"):
        # A run whose loader fails saves its step, so with restarts it would reach its end all the same.
        job = runs.launch(str(config), made / kind, "--kind", kind)
        code, _, err = runs.ended(job)
        assert code == 0, err
    return made


@pytest.mark.essential
@pytest.mark.parametrize("process", [0, 1])
@pytest.mark.parametrize("kind", ["arrays", "grain"])
def test_a_process_reads_the_examples_of_its_own_workers(folder, kind, process):
    lines = (folder / f"{kind}_{process}").read_text().splitlines()
    read = [index % 24 for line in lines for index in json.loads(line)]
    # All processes compare the first batch of worker 0.
    assert {*read[:6]} == {*range(6)}
    assert {index // 12 for index in read[6:]} == {process}


@pytest.mark.essential
@pytest.mark.parametrize("kind", ["spread", "examples"])
def test_of_a_worker_that_spans_processes_each_reads_its_share(folder, kind):
    reads = [
        [*map(json.loads, (folder / f"{kind}_{process}").read_text().splitlines())]
        for process in (0, 1)
    ]
    # The first batches are whole: they are checked, and tell which part each process needs.
    shares = [[line for line in read if len(line) == 5 * 12] for read in reads]
    assert [len(read) for read in shares] == [3, 3]
    for first, second in zip(*shares, strict=True):
        steps = np.concatenate([np.reshape(x, (5, 12)) for x in (first, second)], axis=1)
        assert (np.sort(steps) == np.arange(24)).all()


@pytest.mark.essential
def test_every_kind_of_source_trains_the_model_of_one_process(folder):
    """By position, each example has another weight: a row in the wrong place changes the loss."""
    for kind in KINDS:
        given = ["train", str(folder / "mean.py"), "--kind", kind, "--workdir"]
        assert main.main([*given, str(folder / f"{kind}_alone")]) == 0
        losses = [
            [line["loss"] for line in runs.lines(folder / name)] for name in (kind, f"{kind}_alone")
        ]
        assert losses[0][-1] < losses[0][0]
        np.testing.assert_allclose(*losses, rtol=1e-6)


def test_processes_train_on_files_that_no_other_has(folder):
    numbers, shards = np.arange(24, dtype=np.float32), [np.arange(6), np.arange(6, 12)]
    hospitals = [
        jd.data.Stream(mine, shards, batch_size=6, seed=0) for mine in (numbers[:12], numbers[12:])
    ]
    x, places = 0.0, np.arange(1, 7)
    for step, line in enumerate(runs.lines(folder / "hospitals")):
        apart = x - np.concatenate([stream.batch(step) for stream in hospitals])
        assert line["loss"] == pytest.approx(np.mean(places * apart**2), rel=1e-4)
        x -= 0.02 * np.mean(2 * places * apart)
    assert step == 19


TABLE_CONFIG = '''"""Two hospitals with files of their own."""

import jax
import optax

import jaxdist as jd


def experiment() -> jd.Experiment:
    """Every process reads the file of its number."""
    task = jd.tasks.table(
        f"{folder}/hospital_{{jax.process_index()}}.csv", label="ill", files_of_process=True
    )
    return jd.Experiment(
        algorithm=jd.federated(optax.sgd(0.5), local_steps=5), task=task, steps=50, workers=2
    )
'''


def test_hospitals_train_on_tables_that_no_other_reads(tmp_path):
    draw = np.random.default_rng(0)
    for process, dose in enumerate((10, 1000)):  # the scale of one hospital alone would mislead
        x = dose * draw.normal(size=100)
        rows = [f"{value:.3f},{'yes' if value > 0 else 'no'}" for value in x]
        (tmp_path / f"hospital_{process}.csv").write_text("\n".join(["dose,ill", *rows]))
    config = tmp_path / "hospitals.py"
    config.write_text(TABLE_CONFIG.format(folder=tmp_path))
    code, _, err = runs.ended(runs.launch(str(config), tmp_path / "run"))
    assert code == 0, err
    last = runs.lines(tmp_path / "run")[-1]
    assert last["test/auc_process_0"] > 0.95
    assert last["test/auc_process_1"] > 0.95
