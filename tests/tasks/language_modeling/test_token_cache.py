"""Tokens are made in blocks, by any number of processes, and nothing that was made is made again."""

import gzip
import hashlib
import json
import os
import random
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet
from stand_ins.small_llama import chat, tokenizer, write_chats
from tokenizers import Tokenizer, models

import jaxdist as jd
from jaxdist.data.readers import byte_streams, records
from jaxdist.tasks.language_modeling import (
    chat_templates,
    chats,
    document_encoding,
    earlier_tokens,
    examples,
    sources,
    special_tokens,
    token_blocks,
    tokens,
)
from jaxdist.utils import host_cores, process_pool

WORDS = tokenizer()
END = special_tokens.of(WORDS).last


def draw_text(words, seed=0):
    choices = ["It", "was", "the", "best,", "times.\n", "é", '},{"', "}\n{", "<|endoftext|>"]
    return " ".join(random.Random(seed).choices(choices, k=words))


RECORDS = [{"text": draw_text(i % 20, i), "tags": [{"a": 1}, {"a": 2}]} for i in range(60)]


def as_json(separator="\n", **options):
    return separator.join(json.dumps(x, **options) for x in RECORDS).encode()


def write_parquet(file):
    parquet.write_table(pa.Table.from_pylist(RECORDS), file, row_group_size=25)


FORMS = {
    "plain text": lambda file: file.write_text(draw_text(2500), "utf-8"),
    "gzip": lambda file: file.write_bytes(gzip.compress(draw_text(2500).encode("utf-16"), 0)),
    "lines": lambda file: file.write_bytes(as_json()),
    "indented objects": lambda file: file.write_bytes(as_json(indent=1)),
    "objects in one line": lambda file: file.write_bytes(as_json("")),
    "array": lambda file: file.write_text(json.dumps(RECORDS, indent=1)),
    "parquet": write_parquet,
}


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(byte_streams, "CHUNK_BYTES", 300)
    monkeypatch.setattr(records, "PART_SIZE", 400)
    monkeypatch.setattr(document_encoding, "CHARACTERS", 500)
    monkeypatch.setattr(token_blocks, "BLOCK_SIZE", 1000)
    monkeypatch.setenv(host_cores.DATA_PROCESSES, "0")


class Work:
    """Counts the segments that this process tokenizes, and is interrupted at the one after `allowed`."""

    def __init__(self):
        self.segments = 0
        self.allowed = None

    def take(self):
        segments, self.segments = self.segments, 0
        return segments


@pytest.fixture
def work(monkeypatch):
    work = Work()
    encode = token_blocks._Worker._encode_segment

    def count_and_encode(worker, segment):
        if work.segments == work.allowed:
            raise KeyboardInterrupt
        work.segments += 1
        return encode(worker, segment)

    monkeypatch.setattr(token_blocks._Worker, "_encode_segment", count_and_encode)
    return work


def load(given, cache, words=WORDS, **options):
    reader = examples.Reader(sources.find(given), examples.Options(cache=cache, **options))
    documents = tokens.load(reader, words, special_tokens.of(words))
    names = "tokens", "ends", "digests", "inner"
    arrays = {name: getattr(documents, name).tolist() for name in names}
    files = documents.files
    return arrays | {"remarks": documents.remarks, "files": (files.names, files.bounds.tolist())}


def count_stored_tokens(cache):
    return sum(len(np.load(file, mmap_mode="r")) for file in cache.rglob("tokens.npy"))


def write_files(folder, forms):
    files = [folder / f"file{number}" for number in range(len(forms))]
    for file, form in zip(files, forms, strict=True):
        FORMS[form](file)
    return files


@pytest.mark.parametrize("form", FORMS)
def test_blocks_give_the_tokens_and_hashes_of_whole_documents(form, tmp_path, work):
    loaded = load(write_files(tmp_path, [form]), tmp_path / "cache")
    assert work.take() > 3

    texts = [draw_text(2500)] if form in ("plain text", "gzip") else [x["text"] for x in RECORDS]
    ids = [WORDS.encode(text).ids for text in texts]
    ids = [x[:-1] if x[-1:] == [END] else x for x in ids]
    assert loaded["tokens"] == [token for x in ids for token in (*x, END)]
    assert loaded["ends"] == np.cumsum([len(x) + 1 for x in ids]).tolist()
    hashes = [hashlib.sha256(np.array(x, np.uint16)).digest()[:8] if x else bytes(8) for x in ids]
    assert loaded["digests"] == np.frombuffer(b"".join(hashes), np.uint64).tolist()


@pytest.mark.parametrize("form", FORMS)
def test_an_interrupted_file_continues_at_its_block(form, tmp_path, work):
    files = write_files(tmp_path, [form])
    expected = load(files, tmp_path / "whole")
    segments = work.take()

    work.allowed = 1
    for _ in range(segments - 1):
        with pytest.raises(KeyboardInterrupt):
            load(files, tmp_path / "cache")
        work.take()
    assert load(files, tmp_path / "cache") == expected
    assert work.take() == 1


def test_bad_records_have_their_lines_in_any_block_and_skipping_them_needs_no_work(tmp_path, work):
    lines = as_json().split(b"\n")
    for number, line in {20: b'{"text": {"a": 1}', 35: b'{"text": "cut}', 50: b"7"}.items():
        lines.insert(number - 1, line)
    (tmp_path / "a.jsonl").write_bytes(b"\n".join(lines))
    with pytest.raises(jd.Refused, match="^line 20 of .*line 35 of .*line 50 of .*records=3$"):
        load(tmp_path / "a.jsonl", tmp_path)

    work.allowed = work.segments
    with pytest.warns(jd.ResultWarning, match="3 bad records are skipped"):
        loaded = load(tmp_path / "a.jsonl", tmp_path, skip_bad_records=3)
    assert len(loaded["ends"]) == len(RECORDS)

    (tmp_path / "a.json").write_text(json.dumps([*RECORDS[:40], {}, *RECORDS], indent=0))
    work.allowed = None
    with pytest.raises(jd.Refused, match="^record 41 in line 442 of"):
        load(tmp_path / "a.json", tmp_path)


@pytest.mark.parametrize("place", [0, 1, 3])
def test_an_added_or_changed_file_is_all_that_is_tokenized_and_the_disk_has_one_copy(
    place, tmp_path, work
):
    files = write_files(tmp_path, ["plain text", "lines", "parquet"])
    cache = tmp_path / "cache"
    load(files, cache)

    files.insert(place, tmp_path / "new.txt")
    for text in ("the new file", "the changed file"):
        files[place].write_text(text)
        work.take()
        loaded = load(files, cache)
        assert work.take() == 1
        assert count_stored_tokens(cache) == len(loaded["tokens"])
        assert loaded == load(files, tmp_path / text)


def test_a_file_at_the_end_is_appended_without_disturbing_a_running_job(tmp_path):
    files = write_files(tmp_path, ["lines", "plain text"])
    running = jd.data.text.joined(files[0], WORDS, encoding=None, cache=tmp_path)
    before = running.tolist()
    (stored,) = tmp_path.rglob("tokens.npy")
    inode = stored.stat().st_ino

    load(files, tmp_path)
    assert [file.stat().st_ino for file in tmp_path.rglob("tokens.npy")] == [inode]
    assert running.tolist() == before


def test_a_cache_that_grows_after_it_was_listed_is_not_taken_for_a_beginning(tmp_path, monkeypatch):
    first, second, third = write_files(tmp_path, ["lines", "plain text", "array"])
    expected = load([first, third], tmp_path / "other")
    load([first, second], tmp_path / "cache")
    find = earlier_tokens.find_relatives

    def find_beginnings(*args):
        return {folder: versions[:1] for folder, versions in find(*args).items()}

    monkeypatch.setattr(earlier_tokens, "find_relatives", find_beginnings)
    assert load([first, third], tmp_path / "cache") == expected


def test_a_part_of_a_corpus_is_copied_and_the_corpus_stays(tmp_path, work):
    files = write_files(tmp_path, ["lines", "plain text", "array"])
    expected = load(files[1:], tmp_path / "other")
    whole = load(files, tmp_path / "cache")
    work.allowed = work.segments
    assert load(files[1:], tmp_path / "cache") == expected
    assert load(files, tmp_path / "cache") == whole


def test_the_files_before_a_damaged_one_are_kept(tmp_path, work):
    files = write_files(tmp_path, ["lines", "plain text", "gzip"])
    files[2].write_bytes(files[2].read_bytes()[:-99])
    with pytest.raises(jd.Refused, match="file2 is compressed with gzip, and is damaged"):
        load(files, tmp_path / "cache")

    files[2].write_text("repaired")
    work.take()
    loaded = load(files, tmp_path / "cache")
    assert work.take() == 1
    assert count_stored_tokens(tmp_path / "cache") == len(loaded["tokens"])


@pytest.mark.parametrize("name", ["tokens.npy", "digests.npy", "journal.jsonl"])
@pytest.mark.parametrize("is_cut", [False, True])
def test_a_damaged_cache_is_never_used(name, is_cut, tmp_path):
    files = write_files(tmp_path, ["lines", "plain text"])
    expected = load(files, tmp_path / "whole")
    reversed_expected = load(files[::-1], tmp_path / "reversed")
    for cache, order, result in (("a", files, expected), ("b", files[::-1], reversed_expected)):
        load(files, tmp_path / cache)
        (file,) = (tmp_path / cache).rglob(name)
        content = file.read_bytes()
        middle = len(content) // 2
        file.write_bytes(
            content[:middle] + (b"" if is_cut else b"\xff" * 9 + content[middle + 9 :])
        )
        os.utime(file, ns=(1, 1))
        assert load(order, tmp_path / cache) == result


def test_a_token_that_spans_words_is_not_cut(tmp_path):
    vocabulary = {x: i for i, x in enumerate(["a", "b", " ", "a ", "a b"])}
    words = Tokenizer(models.BPE(vocabulary, [("a", " "), ("a ", "b")]))
    text = "b " * 2000 + "a b " * 2000
    (tmp_path / "a.txt").write_text(text)
    assert load(tmp_path / "a.txt", tmp_path, words)["tokens"] == words.encode(text).ids


def test_a_cache_that_cannot_be_written_is_done_without(tmp_path):
    files = write_files(tmp_path, ["plain text"])
    assert load(files, files[0] / "cache") == load(files, tmp_path / "cache")


def test_of_several_jobs_that_share_a_cache_one_does_the_work(tmp_path, work):
    files = write_files(tmp_path, ["plain text", "lines"])
    expected = load(files, tmp_path / "alone")
    segments = work.take()
    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(load, [files] * 3, [tmp_path / "cache"] * 3)) == [expected] * 3
    assert work.take() == segments


def draw_chats(count, seed):
    lengths = random.Random(seed)
    return [chat("?" * lengths.randrange(40), "!" * lengths.randrange(1, 9)) for _ in range(count)]


def load_chats(given, cache, *, packs=True):
    words, _ = chat_templates.with_template(WORDS, None, special_tokens.of(WORDS))
    reader = examples.Reader(sources.find(given), examples.Options(cache=cache))
    loaded = chats.load(reader, words, context=99, packs=packs, holds_out=True)
    digest = hashlib.sha256()
    for rows in (loaded.train, loaded.test):
        digest.update(rows.digest().encode())
        for array in rows.read(np.arange(rows.size)).values():
            digest.update(array.tobytes())
    return digest.hexdigest()[:16]


def test_chats_have_the_rows_of_the_last_release_and_only_a_new_file_is_tokenized(tmp_path, work):
    files = [write_chats(tmp_path / f"{n}.jsonl", draw_chats(n, seed=n)) for n in (3, 200)]
    load_chats(files[1], tmp_path)
    work.take()
    assert load_chats(files, tmp_path) == "2e2c1637f66db9a3"
    assert load_chats(files, tmp_path, packs=False) == "7bd88b951d9748bd"
    assert work.take() == 1
    assert len(list(tmp_path.rglob("*tokens.npy"))) == 1


def test_no_pool_is_started_for_little_work_or_for_objects_that_cannot_be_sent(
    tmp_path, monkeypatch
):
    monkeypatch.setenv(host_cores.DATA_PROCESSES, "2")
    monkeypatch.setattr(process_pool, "ProcessPool", None)
    load(RECORDS[:20], tmp_path)
    load([x | {"lock": threading.Lock()} for x in RECORDS * 3], tmp_path)
    with pytest.raises(TypeError, match="not callable"):
        load(RECORDS * 3, tmp_path)


@pytest.mark.medium
@pytest.mark.processes
@pytest.mark.parametrize("kind", ["documents", "chats"])
def test_a_pool_does_all_the_work_and_gives_the_same_arrays(kind, tmp_path, monkeypatch, work):
    if kind == "chats":
        files = write_chats(tmp_path / "a.jsonl", draw_chats(200, seed=0))
        load_kind = load_chats
    else:
        (tmp_path / "small.txt").write_text("small")
        files = [tmp_path / "small.txt", *write_files(tmp_path, FORMS)]
        load_kind = load
    expected = load_kind(files, tmp_path / "alone")
    work.allowed = work.segments
    monkeypatch.setenv(host_cores.DATA_PROCESSES, "2")
    assert load_kind(files, tmp_path / "pool") == expected


@pytest.mark.medium
@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_the_processes_of_the_pool_need_no_jax():
    modules = ", ".join(
        f"jaxdist.tasks.language_modeling.{x}" for x in ("chat_encoding", "token_blocks")
    )
    program = f"import sys, {modules}; sys.exit('jax' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


KILLED = """
import os, signal, sys
from tokenizers import Tokenizer
import jaxdist as jd
from jaxdist.data.readers import byte_streams, records
from jaxdist.storage.array_journal import ArrayJournal
from jaxdist.tasks.language_modeling import token_blocks

byte_streams.CHUNK_BYTES, records.PART_SIZE, token_blocks.BLOCK_SIZE = 300, 400, 1000
append, count = ArrayJournal.append, iter(range(99))

def append_or_die(*args):
    if next(count) == 10:
        os.kill(os.getpid(), signal.SIGKILL)
    append(*args)

ArrayJournal.append = append_or_die
jd.data.text.load(sys.argv[2:], context=8, tokenizer=Tokenizer.from_str(input()), cache=sys.argv[1])
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_kill_loses_no_finished_block(tmp_path, work):
    files = write_files(tmp_path, ["lines", "array", "indented objects"])
    expected = load(files, tmp_path / "whole")
    segments = work.take()

    command = [sys.executable, "-c", KILLED, tmp_path / "cache", *files]
    environment = {**os.environ, host_cores.DATA_PROCESSES: "2"}
    killed = subprocess.run(command, input=WORDS.to_str(), text=True, env=environment, check=False)
    assert killed.returncode == -signal.SIGKILL
    assert load(files, tmp_path / "cache") == expected
    assert work.take() <= segments - 8
