"""Token shards stream from a bucket in blocks, of which a host reads its share."""

import numpy as np
import pytest
from stand_ins import counted_bucket, object_stores
from stand_ins.small_llama import MODEL

import jaxdist as jd
from jaxdist.storage import paths, shard_cache
from jaxdist.tasks.language_modeling import remote_shards, shard_formats, shards, streamed_rows

CONTEXT = 8
FILES = 12
FILE_TOKENS = 4001
BLOCK_BYTES = 16 * (CONTEXT + 1) * 2


def make_task(tokens, *, workers=2, batch_size=50, **options):
    model = MODEL.clone(vocabulary=65_000, special_tokens=type(MODEL.special_tokens)())
    options = {"context": CONTEXT, "streaming": True, "test_windows": 4, **options}
    return jd.tasks.text(workers, model=model, tokens=tokens, batch_size=batch_size, **options)


def make_file(number, dtype="<u2"):
    """Each token of all files occurs once."""
    return (300 + number * FILE_TOKENS + np.arange(FILE_TOKENS)).astype(dtype).tobytes()


def read_batches(stream, steps, **selection):
    return np.stack([stream.batch(step, **selection)["tokens"] for step in steps])


@pytest.fixture(autouse=True)
def small_blocks(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(streamed_rows, "BLOCK_TOKENS", 16 * CONTEXT)
    monkeypatch.setattr(streamed_rows, "OPEN_BLOCKS", 10)
    monkeypatch.setattr(shards, "SAMPLE_BYTES", 512)
    monkeypatch.setattr(shard_formats, "SAMPLE_BYTES", 512)
    monkeypatch.setattr(shards, "BLOCK_TOKENS", 32)


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "tokens").mkdir()
    for number in range(FILES):
        (tmp_path / f"tokens/train_{number:02}.bin").write_bytes(make_file(number))
    (tmp_path / "tokens/val.bin").write_bytes(make_file(FILES))
    return tmp_path / "tokens"


@pytest.fixture
def bucket(folder):
    with counted_bucket.serving() as bucket:
        counted_bucket.upload(folder, bucket.url)
        yield bucket


@pytest.mark.medium
@pytest.mark.parametrize("held_out", [None, "val.bin"])
def test_an_epoch_has_the_rows_of_the_released_order_from_a_disk_or_a_bucket(
    folder, bucket, monkeypatch, held_out
):
    monkeypatch.setenv(shard_cache.LIMIT, str(40 * BLOCK_BYTES / 1e9))
    released, local, remote = (
        make_task(f"{root}/train_0[0-3].bin", held_out=held_out and f"{root}/{held_out}", **options)
        for root, options in [(folder, {"streaming": False}), (folder, {}), (bucket.url, {})]
    )
    steps = range(int(remote.epoch_steps[0]))
    expected, rows = read_batches(released.stream, steps), read_batches(remote.stream, steps)
    np.testing.assert_array_equal(read_batches(local.stream, steps), rows)
    assert sorted(rows.reshape(-1, 9).tolist()) == sorted(expected.reshape(-1, 9).tolist())
    tests = [list(task.evaluations["test"].batches()) for task in (released, remote)]
    np.testing.assert_equal(*tests)
    assert remote.tokens_per_example == CONTEXT
    assert len(list((folder.parent / "cache/jaxdist/shards/files").iterdir())) <= 40


def test_the_start_of_a_run_and_a_late_batch_read_little(bucket):
    task = make_task(f"{bucket.url}/train_*.bin", held_out=f"{bucket.url}/val.bin")
    task.data_digest()
    assert len(bucket.take_counts("train")) == shards.CHECKED_REMOTE_FILES
    task.stream.batch(0)
    assert bucket.take_counts().total() <= 8 * (BLOCK_BYTES + 512)
    task.stream.batch(10**6)
    assert bucket.take_counts().total() <= 40 * BLOCK_BYTES + FILES * 512


@pytest.mark.medium
def test_a_host_with_a_slice_of_one_worker_reads_its_share(folder, bucket):
    stream = make_task(f"{bucket.url}/train_*.bin", workers=1, batch_size=100).stream
    bucket.take_counts()
    rows = read_batches(stream, range(54, 108), examples=slice(20, 40))
    assert bucket.take_counts().total() <= 1.3 * FILES * FILE_TOKENS * 2 / 5
    whole = make_task(f"{folder}/train_*.bin", workers=1, batch_size=100).stream
    np.testing.assert_array_equal(rows, read_batches(whole, range(54, 108))[:, :, 20:40])


def test_a_mixture_has_its_shares_in_each_batch_and_sites_have_their_own_order(folder, bucket):
    patterns = {f"{bucket.url}/train_00.bin": 1, f"{folder}/train_0[1-3].bin": 3}
    stream = make_task(patterns, workers=4, sites=2, held_out=folder / "val.bin").stream
    first_tokens = read_batches(stream, range(20))[..., 0].reshape(20, 2, 100).swapaxes(0, 1)
    assert ((first_tokens < 300 + FILE_TOKENS).sum(-1) == 25).all()
    assert [len(np.unique(site)) for site in first_tokens] == [2000, 2000]
    assert (first_tokens[0] != first_tokens[1]).any()
    np.testing.assert_array_equal(
        read_batches(stream, [7], workers=[3]), read_batches(stream, [7])[:, 3:]
    )


def test_a_replaced_file_is_not_read_from_the_cache(bucket):
    before = make_task(f"{bucket.url}/train_00.bin")
    rows = before.stream.batch(0)["tokens"]
    digest = before.data_digest()
    paths.write(paths.folder(bucket.url) / "train_00.bin", make_file(1))
    after = make_task(f"{bucket.url}/train_00.bin")
    np.testing.assert_array_equal(after.stream.batch(0)["tokens"], rows + FILE_TOKENS)
    assert after.data_digest() != digest


def test_files_may_differ_in_their_format_unless_the_checked_ones_hide_that(bucket):
    paths.write(paths.folder(bucket.url) / "train_01.bin", make_file(1, "<u4"))
    assert "16-bit, no header; 32-bit" in make_task(f"{bucket.url}/train_0[0-3].bin").read[0]
    stream = make_task(f"{bucket.url}/train_*.bin").stream
    with pytest.raises(jd.Refused, match=r"train_01.bin \(32-bit, no header\) has another format"):
        read_batches(stream, range(60))


@pytest.mark.parametrize(("is_remote", "streaming"), [(False, False), (False, True), (True, True)])
def test_a_validation_shard_is_left_out_of_the_training_data(folder, bucket, is_remote, streaming):
    root = bucket.url if is_remote else folder
    with pytest.warns(jd.ResultWarning, match="not trained on: val.bin;"):
        task = make_task(f"{root}/*.bin", streaming=streaming)
    assert task.read == make_task(f"{root}/train_*.bin", streaming=streaming).read
    with pytest.warns(jd.ResultWarning, match="not trained on: val.bin;"):
        make_task([f"{root}/train_00.bin", f"{root}/val.bin"], streaming=streaming)
    make_task(f"{root}/train_00.bin", held_out=f"{root}/*[1l].bin", streaming=streaming)


@pytest.mark.parametrize(
    ("tokens", "options", "message"),
    [
        ("URL/train_*.bin", {"streaming": False}, "is a URL: write streaming=True"),
        (None, {}, "streaming=True is for token shards"),
        ("URL/none_*.bin", {}, "names no file"),
        ("URL/none.bin", {}, r"such as '(?!.*none).*/\*.bin'"),
        ("URL/train_{00..05}.bin", {}, r"names no file: braces .* write '.*/train_\*.bin'"),
        ("URL", {}, r"names no file: write a pattern such as .*/\*.bin"),
        ("URL/train_*.bin", {"held_out": "URL/train_01.bin"}, "held out and also among"),
        ("URL/*.odd", {}, "is truncated"),
    ],
)
def test_mistakes_are_explained(bucket, tokens, options, message):
    def fill_in(value):
        return value.replace("URL", bucket.url) if isinstance(value, str) else value

    paths.write(paths.folder(bucket.url) / "a.odd", make_file(0)[:-1])
    with pytest.raises(jd.Refused, match=message):
        make_task(fill_in(tokens), **{name: fill_in(x) for name, x in options.items()})


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["s3", "gs"])
def test_real_stores_give_the_same_batches_and_show_a_held_out_copy(folder, scheme):
    (folder / "copy.bin").write_bytes(make_file(1))
    with object_stores.serving(scheme):
        url = object_stores.fresh(scheme)
        counted_bucket.upload(folder, url)
        with pytest.warns(jd.ResultWarning, match="leaves out 1 files"):
            task = make_task(f"{url}/train_*.bin", held_out=[f"{url}/val.bin", f"{url}/copy.bin"])
        rows = read_batches(task.stream, range(3))
        counted_bucket.wait_for_downloads()
    local = make_task(folder / "train_*.bin", held_out=folder / "val.bin")
    np.testing.assert_array_equal(rows, read_batches(local.stream, range(3)))


def test_a_missing_bucket_is_named(monkeypatch):
    def list_like_s3fs(*args, **options):
        raise FileNotFoundError("The specified bucket does not exist")

    monkeypatch.setattr("fsspec.implementations.memory.MemoryFileSystem.glob", list_like_s3fs)
    with pytest.raises(jd.Refused, match=r"bucket of memory://.*typo/\*.bin does not exist"):
        remote_shards.find_files(["memory://typo/*.bin"])
