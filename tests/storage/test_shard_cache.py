"""The cache of shards keeps its limit among several users, and never evicts what one of them needs."""

import fcntl
import os
import subprocess
import sys
from collections import Counter
from functools import partial

import pytest
from stand_ins.counted_bucket import wait_for_downloads

import jaxdist as jd
from jaxdist.errors import NoRoom
from jaxdist.storage import shard_cache, shard_fetcher, transfers
from jaxdist.storage.shard_cache import Entry
from jaxdist.storage.shard_fetcher import ShardFetcher

SIZE = 1000


class Store:
    """Counts the downloads of numbered shards, and the most shards that the cache has had."""

    def __init__(self, cache):
        self.cache = cache
        self.downloads = Counter()
        self.before_download = lambda shard: None
        self.most_shards = 0

    def download(self, shard, file):
        self.before_download(shard)
        self.downloads[shard] += 1
        file.write_bytes(bytes([shard]) * SIZE)
        with (self.cache / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            counts = [len(os.listdir(self.cache / folder)) for folder in ("files", "unfinished")]
            self.most_shards = max(self.most_shards, sum(counts))

    def locate(self, shard):
        return Entry(f"shard{shard}", SIZE, partial(self.download, shard))

    def make_fetcher(self):
        return ShardFetcher("numbers", self.locate, lambda shard, file: file, is_remote=True)

    def list_cached(self):
        return sorted(file.read_bytes()[0] for file in (self.cache / "files").iterdir())


@pytest.fixture
def store(tmp_path, monkeypatch):
    """A store, and a cache for four of its shards."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv(shard_cache.LIMIT, str(4 * SIZE / 1e9))
    yield Store(tmp_path / "jaxdist/shards")
    wait_for_downloads()


def test_users_that_read_at_once_share_the_limit_and_get_their_shards(store):
    def read(first):
        fetcher = store.make_fetcher()
        for shard in range(first, first + 20):
            fetcher.begin_batch([shard], upcoming=range(shard, shard + 4))
            assert fetcher.get([shard])[shard].read_bytes() == bytes([shard]) * SIZE

    transfers.for_each(read, [0, 0, 50])
    assert store.most_shards <= 4


def test_a_shard_that_two_users_need_is_downloaded_once(store):
    fetchers = [store.make_fetcher(), store.make_fetcher()]
    transfers.for_each(lambda fetcher: fetcher.get(range(4)), fetchers)
    assert store.downloads == Counter(range(4))


def test_upcoming_shards_are_fetched_as_far_as_they_fit_and_give_way_to_needed_ones(store):
    fetcher = store.make_fetcher()
    fetcher.begin_batch([0], upcoming=range(10))
    wait_for_downloads()
    assert len(store.list_cached()) == 4

    other = store.make_fetcher()
    other.get([20, 21, 22])
    assert store.list_cached() == [0, 20, 21, 22]
    del other
    files = fetcher.get([1, 2, 3])
    assert [file.read_bytes()[0] for file in files.values()] == list(files)


def test_a_shard_stays_while_its_batch_may_still_be_read(store):
    fetcher = store.make_fetcher()
    for shard in range(10):
        fetcher.begin_batch([shard], later_batches=2)
        fetcher.get([shard])
        store.make_fetcher().get([100 + shard])
        wait_for_downloads()
        assert set(range(max(0, shard - 2), shard + 1)) <= set(store.list_cached())


def test_needs_above_the_limit_are_explained(store):
    with pytest.raises(NoRoom, match=f"needs 5 shards .* set {shard_cache.LIMIT}"):
        store.make_fetcher().get(range(5))


def test_by_default_the_cache_takes_half_of_the_free_space(store, monkeypatch):
    def count_free_bytes(folder):
        return (6 - len(store.list_cached())) * SIZE

    monkeypatch.delenv(shard_cache.LIMIT)
    monkeypatch.setattr(shard_cache.paths, "free_bytes", count_free_bytes)
    fetcher = store.make_fetcher()
    for shard in range(8):
        fetcher.get([shard])
    assert len(store.list_cached()) == 3


@pytest.mark.parametrize("limit", ["50GB", "0", "nan"])
def test_a_bad_limit_is_rejected(store, monkeypatch, limit):
    monkeypatch.setenv(shard_cache.LIMIT, limit)
    with pytest.raises(jd.Refused, match="expected a positive number of gigabytes"):
        store.make_fetcher()


def test_a_failure_is_raised_only_once_its_shard_is_needed_and_is_not_kept(store):
    def fail(shard):
        if shard == 1:
            raise jd.Refused("gone")

    store.before_download = fail
    fetcher = store.make_fetcher()
    fetcher.begin_batch([0], upcoming=[1])
    wait_for_downloads()
    fetcher.get([0])
    with pytest.raises(jd.Refused, match="gone"):
        fetcher.get([1])
    store.before_download = lambda shard: None
    assert fetcher.get([1])[1].exists()


def test_a_file_that_a_crash_has_cut_is_downloaded_again(store):
    store.make_fetcher().get([7])[7].write_bytes(b"")
    assert store.make_fetcher().get([7])[7].stat().st_size == SIZE


def test_a_long_wait_shows_progress(store, monkeypatch, capsys):
    monkeypatch.setattr(shard_fetcher, "PROGRESS_SECONDS", 0)
    store.make_fetcher().get([0])
    assert "fetching the next shards of numbers: " in capsys.readouterr().err


KILLED_USER = """
import os, signal
from jaxdist.storage.shard_cache import Entry, ShardCache
entries = [Entry(f"shard{i}", 1000, lambda file: file.write_bytes(bytes(1000))) for i in range(3)]
entries.append(Entry("shard9", 1000, lambda file: os.kill(os.getpid(), signal.SIGKILL)))
cache = ShardCache()
cache.claim(needed=entries, upcoming=())
for entry in entries:
    cache.fetch(entry, is_needed=True)
"""


@pytest.mark.processes
def test_a_killed_process_leaves_neither_a_claim_nor_half_a_download(store):
    assert subprocess.run([sys.executable, "-c", KILLED_USER], check=False).returncode == -9
    assert os.listdir(store.cache / "unfinished")
    store.make_fetcher().get(range(6, 10))
    wait_for_downloads()
    assert store.list_cached() == [6, 7, 8, 9]
    assert not os.listdir(store.cache / "unfinished")
