"""A TFDS split streams from a bucket: a bounded start, a host's own share, and a cache with a limit."""

import io
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler

import numpy as np
import pytest
import runs
import tensorflow_datasets as tfds
from cases import sample
from stand_ins import counted_bucket, object_stores, prepared_sets

import jaxdist as jd
from jaxdist.cli import main
from jaxdist.data.parallel import batch_pool
from jaxdist.storage import downloader, paths, shard_cache, transfers
from jaxdist.utils import host_cores

pytestmark = pytest.mark.medium

NAME = "tfds:dots"
SHARDS = 64
SHARD_SIZE = 16
COUNT = SHARDS * SHARD_SIZE
DAMAGED = 777
FEATURES = {
    "image": tfds.features.Image(),
    "label": tfds.features.ClassLabel(num_classes=SHARDS),
    "number": np.int64,
}


def make_dot(number):
    """Its color tells its number."""
    image = prepared_sets.png(np.full((4, 4, 3), (*divmod(number, 256), 0), np.uint8))
    if number == DAMAGED:
        image = io.BytesIO(image.getvalue()[:40])
    return {"image": image, "label": number % SHARDS, "number": number}


def read_colors(batch):
    return 256 * batch["image"][..., 0, 0, 0].astype(int) + batch["image"][..., 0, 0, 1]


def make_stream(data_dir, split="train", *, workers=2, batch_size=16, **options):
    return jd.data.tfds.stream(
        NAME,
        split,
        lambda example, rng: {"number": example["number"], "noise": rng.random()},
        workers=workers,
        batch_size=batch_size,
        decoders={"image": tfds.decode.SkipDecoding()},
        data_dir=data_dir,
        **options,
    )


def make_task(data_dir, **options):
    return jd.tasks.photographs(
        2,
        name=NAME,
        model=jd.models.MLP(),
        classes=SHARDS,
        side=4,
        batch_size=16,
        test_batch_size=32,
        data_dir=data_dir,
        streaming=True,
        **options,
    )


def read_numbers(stream, steps, **selection):
    return np.stack([stream.batch(step, **selection)["number"] for step in steps])


@pytest.fixture(scope="module")
def sets(tmp_path_factory):
    root = tmp_path_factory.mktemp("sets")
    for file_format in ("tfrecord", "array_record"):
        examples = {split: list(map(make_dot, range(COUNT))) for split in ("train", "validation")}
        prepared_sets.prepare(
            root / file_format, "dots", FEATURES, examples, file_format=file_format, shards=SHARDS
        )
    return root


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv(host_cores.DATA_PROCESSES, "0")
    return tmp_path / "jaxdist"


@pytest.fixture
def bucket(sets, request):
    with counted_bucket.serving() as bucket:
        counted_bucket.upload(sets / getattr(request, "param", "tfrecord"), bucket.url)
        yield bucket


def limit_cache(monkeypatch, folder, *, shards):
    shard_bytes = max(file.stat().st_size for file in folder.rglob("*-train.*"))
    monkeypatch.setenv(shard_cache.LIMIT, str(shards * shard_bytes / 1e9))
    return shards * shard_bytes


@pytest.mark.medium
@pytest.mark.parametrize("bucket", sample(["tfrecord", "array_record"]), indirect=True)
def test_two_epochs_pass_through_a_small_cache_and_equal_those_of_a_disk(
    sets, bucket, cache, monkeypatch, request
):
    limit = limit_cache(monkeypatch, sets / request.node.callspec.params["bucket"], shards=24)
    stream = make_stream(bucket.url, open_shards=8)
    assert stream.epoch_steps == 32
    numbers = read_numbers(stream, range(64))
    np.testing.assert_array_equal(np.sort(numbers.reshape(2, -1)), [range(COUNT)] * 2)
    counted_bucket.wait_for_downloads()
    assert sum(file.stat().st_size for file in cache.glob("shards/files/*")) <= limit
    assert not list(cache.rglob("*-of-*"))

    local = make_stream(sets / "tfrecord", open_shards=8)
    np.testing.assert_equal(local.batch(40), stream.batch(40))


def test_a_part_of_a_split_has_its_examples_once(sets):
    stream = make_stream(sets / "tfrecord", "train[5:45]+validation[-24:]")
    numbers = read_numbers(stream, range(2))
    assert sorted(numbers.ravel()) == [*range(5, 45), *range(COUNT - 24, COUNT)]


@pytest.mark.parametrize(
    ("workers", "selection"), [(4, {"workers": [3]}), (1, {"examples": slice(8, 16)})]
)
def test_one_of_four_hosts_fetches_its_share_of_an_epoch(sets, bucket, workers, selection):
    options = {"workers": workers, "batch_size": 32 // workers}
    numbers = read_numbers(make_stream(bucket.url, **options), range(32, 64), **selection)
    # Each of its four lanes has fetched ahead, into the next epoch.
    assert len(bucket.take_counts("-train.")) <= SHARDS / 4 + 2 * 4
    whole = read_numbers(make_stream(sets / "tfrecord", **options), range(32, 64))
    own = whole[:, selection.get("workers", slice(None)), selection.get("examples", slice(None))]
    np.testing.assert_array_equal(numbers, own)


def test_a_task_starts_with_few_shards_and_resumes_without_the_earlier_ones(sets, bucket):
    task = make_task(bucket.url, open_shards=4)
    task.data_digest()
    task.stream.batch(0)
    next(iter(task.evaluations["test"].batches()))
    fetched = Counter(name.partition(".")[0] for name in bucket.take_counts("-of-"))
    assert fetched == {"dots-train": 4, "dots-validation": 2}

    batch = task.stream.batch(1000)
    assert len(bucket.take_counts("-train.")) <= 4 * 4
    local = make_task(sets / "tfrecord", open_shards=4)
    np.testing.assert_equal(batch, local.stream.batch(1000))
    assert task.data_digest() == local.data_digest()


def test_a_damaged_photograph_is_named_and_replaced_from_its_own_shard(bucket):
    stream = make_task(bucket.url).stream
    with pytest.warns(jd.ResultWarning, match="record 10 of memory://.*train.tfrecord-00048-of"):
        counts = np.bincount(np.ravel([read_colors(stream.batch(step)) for step in range(32)]))
    assert np.flatnonzero(counts == 0).tolist() == [DAMAGED]
    assert np.flatnonzero(counts == 2).item() // SHARD_SIZE == DAMAGED // SHARD_SIZE


def test_a_process_fetches_only_the_test_batches_that_it_evaluates(bucket):
    batches = make_task(bucket.url).evaluations["test"].batches()
    bucket.take_counts()
    share = {number: read_colors(batch).tolist() for number, batch in batches.select([10, 11, 20])}
    assert share == {x: list(range(32 * x, 32 * x + 32)) for x in (10, 11, 20)}
    assert len(bucket.take_counts("-validation.")) == 3 * 32 // SHARD_SIZE
    with pytest.warns(jd.ResultWarning, match="is left out"):
        numbers = np.concatenate([read_colors(batch) for batch in batches])
    assert numbers.tolist() == [number for number in range(COUNT) if number != DAMAGED]


def test_shards_that_are_sorted_by_class_are_not_streamed(tmp_path):
    examples = [make_dot(number) | {"label": number // SHARD_SIZE} for number in range(COUNT)]
    splits = {"train": examples, "validation": [make_dot(number) for number in range(SHARDS)]}
    prepared_sets.prepare(tmp_path, "dots", FEATURES, splits, shards=SHARDS)
    with pytest.raises(jd.Refused, match="sorted by class.* streaming=False"):
        make_task(tmp_path)
    jd.tasks.photographs(2, name=NAME, model=jd.models.MLP(), classes=SHARDS, data_dir=tmp_path)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda content: content[:-3], "is damaged at record 16"),
        (lambda content: content.replace(b"number", b"numbex"), "is damaged at record"),
        (lambda content: b"\xff" + content[1:], "is damaged at record 1:"),
        (lambda content: b"", "has 0 examples: expected 16"),
    ],
)
def test_a_damaged_shard_is_named_by_its_url(bucket, damage, message):
    file = paths.folder(bucket.url) / "dots/3.0.1/dots-train.tfrecord-00000-of-00064"
    paths.write(file, damage(paths.read(file)))
    with pytest.raises(jd.Refused, match=f"{file} {message}"):
        make_stream(bucket.url, "train[:16]").batch(0)


def test_a_shard_that_changes_or_disappears_during_a_run_is_named(bucket):
    file = paths.folder(bucket.url) / "dots/3.0.1/dots-train.tfrecord-00000-of-00064"
    stream = make_stream(bucket.url, "train[:16]")
    paths.write(file, b"other")
    with pytest.raises(jd.Refused, match=f"{file} has changed since the run began"):
        stream.batch(0)
    paths.unlink(file)
    with pytest.raises(jd.Refused, match=f"{file} was removed"):
        stream.batch(0)


def test_the_released_order_checks_the_free_disk_before_it_fetches(sets, bucket, monkeypatch):
    split_bytes = sum(file.stat().st_size for file in sets.glob("tfrecord/**/*-train.*"))
    monkeypatch.setattr(paths, "free_bytes", lambda folder: split_bytes - 1)
    with pytest.raises(jd.Refused, match="needs another .* GB .* streaming=True"):
        jd.data.tfds.data_source(NAME, "train", data_dir=bucket.url)
    assert not bucket.take_counts("-of-")
    jd.data.tfds.data_source(NAME, "train[:16]", data_dir=bucket.url)
    assert len(jd.data.tfds.data_source(NAME, "train", data_dir=bucket.url)) == COUNT


def test_the_released_order_fetches_several_shards_at_a_time(bucket, monkeypatch):
    all_have_begun = threading.Barrier(downloader.DOWNLOADS_AT_ONCE, timeout=30)
    download = transfers.download_listed

    def download_together(file, copy, **options):
        if "-train." in file.name:
            all_have_begun.wait()
        download(file, copy, **options)

    monkeypatch.setattr(transfers, "download_listed", download_together)
    jd.data.tfds.data_source(NAME, "train[:128]", data_dir=bucket.url)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "file_format", [pytest.param("tfrecord", marks=pytest.mark.essential), "array_record"]
)
def test_an_epoch_from_s3_survives_dropped_connections(sets, monkeypatch, file_format):
    """Other processes download, and read what this one has planned, while the cache evicts."""
    traffic = object_stores.Traffic()
    shards = {file.read_bytes() for file in (sets / file_format).rglob("*-train.*-0001?-of-*")}

    def drop_each_once(body):
        if body not in shards:
            return body
        shards.remove(body)
        return body[: len(body) // 2]

    monkeypatch.setenv(host_cores.DATA_PROCESSES, "2")
    monkeypatch.setattr(downloader, "LARGE_FILE_BYTES", 1500)
    monkeypatch.setattr(batch_pool, "LARGE_BATCH", 1)
    limit_cache(monkeypatch, sets / file_format, shards=32)
    with object_stores.serving("s3", traffic):
        url = object_stores.fresh("s3")
        counted_bucket.upload(sets / file_format, url)
        traffic.answer = drop_each_once
        numbers = read_numbers(make_stream(url, open_shards=8), range(32))
        counted_bucket.wait_for_downloads()
    assert not shards
    monkeypatch.setenv(host_cores.DATA_PROCESSES, "0")
    local = make_stream(sets / file_format, open_shards=8)
    np.testing.assert_array_equal(numbers, read_numbers(local, range(32)))
    assert min(len(set(batch // SHARD_SIZE)) for step in numbers for batch in step) >= 3


@pytest.mark.medium
@pytest.mark.parametrize(("scheme", "value"), sample([("gs", "my-project"), ("s3", "true")]))
def test_the_variable_of_the_guide_makes_the_requester_pay_for_every_read(
    sets, monkeypatch, scheme, value
):
    def record(handler):
        is_parsed = parse_request(handler)
        names_project = "userProject=my-project" in handler.path
        pays.append(names_project or handler.headers["x-amz-request-payer"] == "requester")
        return is_parsed

    pays = []
    parse_request = BaseHTTPRequestHandler.parse_request
    monkeypatch.setenv(f"FSSPEC_{scheme.upper()}_REQUESTER_PAYS", value)
    with object_stores.serving(scheme, object_stores.Traffic()):
        url = object_stores.fresh(scheme)
        counted_bucket.upload(sets / "tfrecord", url)
        monkeypatch.setattr(BaseHTTPRequestHandler, "parse_request", record)
        make_stream(url, open_shards=8).batch(0)
        counted_bucket.wait_for_downloads()
        monkeypatch.delenv(f"FSSPEC_{scheme.upper()}_REQUESTER_PAYS")
    assert set(pays) == {True}


CONFIG = '''"""One worker streams photographs; each start of each process has a cache of its own."""

import os

import jax
import optax

import jaxdist as jd


def experiment() -> jd.Experiment:
    """Less than an epoch."""
    start = os.environ.get("JAXDIST_RESTARTS", "0")
    cache = f"{{jax.process_count()}}_{{start}}_{{jax.process_index()}}"
    os.environ["XDG_CACHE_HOME"] = f"{caches}/{{cache}}"
    task = jd.tasks.photographs(
        1, name="tfds:dots", model=jd.models.MLP((8, 64)), classes=64, side=4, batch_size=16,
        train="train[:768]", test="validation[:64]", data_dir="{url}", streaming=True, open_shards=4,
    )
    return jd.Experiment(
        algorithm=jd.all_reduce(optax.sgd(0.1)), task=task, steps=36, workers=1, save_every=6,
        steps_per_call=1, writers=(), execution=jd.Execution(spread_examples="auto"),
    )
'''


@pytest.mark.slow
@pytest.mark.processes
def test_hosts_of_one_worker_fetch_their_shares_and_resume_without_earlier_shards(sets, tmp_path):
    def list_cached(start, process):
        return {x.name for x in tmp_path.glob(f"2_{start}_{process}/jaxdist/shards/files/*")}

    config = tmp_path / "dots.py"
    config.write_text(CONFIG.format(caches=tmp_path, url=f"file://{sets}/tfrecord"))
    no_pool = {host_cores.DATA_PROCESSES: "0"}
    launcher = runs.launch(str(config), tmp_path / "two", plan="kill:1@step=34", **no_pool)
    code, _, errors = runs.ended(launcher)
    assert code == 0, errors

    # Both read the 4 shards of the first batch, and the 4 of the test split.
    for start in (0, 1):
        assert len(list_cached(start, 0) & list_cached(start, 1)) <= 4 + 4
    assert len(list_cached(1, 0)) <= 4 + 4 + 2 * 6 < len(list_cached(0, 0))

    assert main.main(["train", str(config), "--workdir", str(tmp_path / "one")]) == 0
    two, one = (runs.lines(tmp_path / name)[-1] for name in ("two", "one"))
    for metric in ("loss", "test/accuracy"):
        assert two[metric] == pytest.approx(one[metric], rel=1e-5)
