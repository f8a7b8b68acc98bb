"""The cache, the downloads and a resumed run recognize remote data by the versions of their files."""

import contextlib
import json
from pathlib import Path

import numpy as np
import optax
import pytest
from cases import sample
from stand_ins import counted_bucket, object_stores, prepared_sets
from support.second_runs import collect_warnings

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.storage import paths
from jaxdist.utils import host_cores

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("standard_promotion")]

SHARDS = 16
CHANGED = "the training data (its files have other sizes or checksums)"
UNKNOWN = "were copied or written again"


@pytest.fixture(scope="module")
def sets(tmp_path_factory):
    """Three data sets, by their label. The files of the first two have equal sizes."""
    root = tmp_path_factory.mktemp("sets")
    for label in (1, 2, 300):
        examples = [{"shard": number // 4, "label": label} for number in range(4 * SHARDS)]
        features = {"shard": np.int64, "label": np.int64}
        prepared_sets.prepare(
            root / str(label),
            "numbers",
            features,
            {"train": examples},
            file_format="tfrecord",
            shards=SHARDS,
        )
    return root


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv(host_cores.DATA_PROCESSES, "0")
    monkeypatch.chdir(tmp_path)
    return tmp_path / "cache/jaxdist"


@contextlib.contextmanager
def open_store(scheme):
    """Yields a function that returns the URL of a new folder."""
    if scheme == "memory":
        with counted_bucket.serving() as bucket:
            names = iter(range(9))
            yield lambda: f"{bucket.url}/{next(names)}"
        return
    with object_stores.serving(scheme):
        yield lambda: object_stores.fresh(scheme)
        counted_bucket.wait_for_downloads()


def make_stream(url):
    def prepare(example, rng):
        return {name: np.float32(value) for name, value in example.items()}

    return jd.data.tfds.stream(
        "tfds:numbers", "train", prepare, workers=1, batch_size=2, data_dir=url
    )


def make_experiment(url, steps):
    stream = make_stream(url)
    task = jd.tasks.Task(
        lambda key: np.float32(0),
        lambda w, x: ((w - x["label"]) ** 2).mean(),
        stream,
        max_loss_growth=np.inf,  # Other shards have larger labels.
    )
    algorithm = jd.all_reduce(optax.sgd(0.1))
    return jd.Experiment(algorithm=algorithm, task=task, steps=steps, workers=1, writers=())


def train(url, steps):
    """Returns the error for which the run has needed force, in a list."""
    errors = []
    try:
        outcome = jd.train(make_experiment(url, steps), "run", verbose=False)
    except jd.Refused as error:
        errors.append(str(error))
        with collect_warnings():
            outcome = jd.train(make_experiment(url, steps), "run", resume="force", verbose=False)
    assert outcome.step == steps
    return errors


def replace_later_shards(url, source):
    """Replaces the shards that the first batch does not need, and returns one of them."""
    first_shards = make_stream(url).batch(0)["shard"].ravel().tolist()
    files = sorted(source.rglob("*-of-*"))
    for file in (x for shard, x in enumerate(files) if shard not in first_shards):
        target = paths.folder(url) / file.relative_to(source).as_posix()
        paths.write(target, file.read_bytes())
    return target


@pytest.mark.medium
@pytest.mark.parametrize(
    ("scheme", "of_copy", "of_equal_sizes"),
    sample([("gs", [], CHANGED), ("s3", [], UNKNOWN), ("memory", [UNKNOWN], UNKNOWN)]),
)
def test_a_run_resumes_on_a_copy_and_names_other_shards(scheme, of_copy, of_equal_sizes, sets):
    def summarize(warnings):
        return [next((x for x in (CHANGED, UNKNOWN) if x in line), line) for line in warnings]

    with open_store(scheme) as make_url:
        url, copy = make_url(), make_url()
        counted_bucket.upload(sets / "1", url)
        counted_bucket.upload(sets / "1", copy)
        assert train(url, 2) == []
        assert train(url, 3) == []
        assert summarize(train(copy, 4)) == of_copy
        replace_later_shards(copy, sets / "2")
        assert summarize(train(copy, 5)) == [of_equal_sizes]
        replace_later_shards(copy, sets / "300")
        assert summarize(train(copy, 6)) == [CHANGED]


@pytest.mark.parametrize(
    "scheme", ["memory", *(pytest.param(x, marks=pytest.mark.slow) for x in ("gs", "s3"))]
)
def test_a_shard_of_equal_size_cannot_change_during_a_run(scheme, sets):
    with open_store(scheme) as make_url:
        url = make_url()
        counted_bucket.upload(sets / "1", url)
        stream = make_stream(url)
        replace_later_shards(url, sets / "2")
        with pytest.raises(jd.Refused, match=r"-of-00016 has changed since the run began"):
            [stream.batch(step) for step in range(2 * SHARDS)]


@pytest.mark.slow
def test_a_restarted_job_compares_its_files(sets, monkeypatch, capsys):
    with open_store("memory") as make_url:
        url = make_url()
        counted_bucket.upload(sets / "1", url)
        source = f"from {__name__} import make_experiment as make\ndef experiment(): return make({url!r}, 2)"
        Path("config.py").write_text(source)
        assert main.main(["train", "config.py"]) == 0
        monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
        assert main.main(["train", "config.py"]) == 0
        replace_later_shards(url, sets / "300")
        assert main.main(["train", "config.py"]) == 2
        assert CHANGED in capsys.readouterr().err


def test_a_run_without_versions_resumes(sets):
    with open_store("memory") as make_url:
        url = make_url()
        counted_bucket.upload(sets / "1", url)
        train(url, 2)
        file = Path("run/experiment.json")
        record = json.loads(file.read_text())
        del record["fingerprint"]["files"]  # Release 0.6.0 did not have them.
        file.write_text(json.dumps(record))
        assert train(url, 3) == []
        assert "files" in json.loads(file.read_text())["fingerprint"]


def test_other_files_leave_the_cache_as_it_is(sets, cache):
    def count_downloads():
        jd.data.tfds.data_source("tfds:numbers", "train", data_dir=bucket.url)
        return len(bucket.take_counts())

    with counted_bucket.serving() as bucket:
        counted_bucket.upload(sets / "1", bucket.url)
        folder = (
            paths.folder(bucket.url)
            / next(sets.glob("1/numbers/*")).relative_to(sets / "1").as_posix()
        )
        paths.write(folder / "README.md", b"Who has prepared this.")
        assert count_downloads() > SHARDS

        for name in ("README.md", "notes.txt", "checksums.json", "._features.json"):
            paths.write(folder / name, b"Something else.")
        assert count_downloads() == 0
        paths.write(folder / "features.json", paths.read(folder / "features.json") + b" ")
        assert count_downloads() > SHARDS
