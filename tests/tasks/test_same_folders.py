"""Every task finds the same files in the same folders, and opens the same formats."""

import bz2
import gzip
import lzma
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pytest
from pyarrow import feather, parquet

import jaxdist as jd
from jaxdist.tasks.machine_translation import parallel_texts
from jaxdist.tasks.sentiment_analysis import rated_texts

ROWS = 20


def make_table(number: int) -> pa.Table:
    rows = range(number * ROWS, (number + 1) * ROWS)
    texts = [f"row {row}" for row in rows]
    return pa.table({"x": rows, "y": [row % 2 for row in rows], "text": texts, "de": texts})


def write_table(stem: Path, number: int) -> None:
    stem.parent.mkdir(parents=True, exist_ok=True)
    parquet.write_table(make_table(number), stem.with_suffix(".parquet"))


def write_image(stem: Path, number: int) -> None:
    for row in range(ROWS):
        Path(f"{stem}{row}.png").touch()


def write_audio(stem: Path, number: int) -> None:
    for row in range(ROWS):
        Path(f"{stem}{row}.wav").touch()
        Path(f"{stem}{row}.txt").write_text("hello")


def load_table(files: Any, **options: Any) -> Any:
    return jd.tasks.table(files, label="y", drop=["text", "de"], **options)


def count_rows(files: Any) -> int:
    return len(load_table(files).stream.examples["label"])


def count_documents(files: Any) -> int:
    text = jd.data.text.joined(files, None, encoding=None, cache=None)
    return len(re.findall(rb"row \d+", text.tobytes()))


def count_ratings(files: Any) -> int:
    return len(rated_texts.table(files, text="text", rating="y").texts)


def count_translations(files: Any) -> int:
    return len(parallel_texts.load(files, ["de"], source="text").translations["de"])


def count_images(folder: Path) -> int:
    return sum(map(len, jd.data.image_files.load_unlabelled(folder).values()))


def count_images_of_class(folder: Path) -> int:
    parts = jd.data.image_files.load(folder.parent, classes=[folder.name, "other"])
    return sum(map(len, parts.values()))


class Reader(NamedTuple):
    write: Callable[[Path, int], None]
    count: Callable[[Any], int]


RECORD_READERS = {
    "table": Reader(write_table, count_rows),
    "text": Reader(write_table, count_documents),
    "sentiment": Reader(write_table, count_ratings),
    "translation": Reader(write_table, count_translations),
}
READERS = {
    **RECORD_READERS,
    "generation": Reader(write_image, count_images),
    "image_folder": Reader(write_image, count_images_of_class),
    "speech": Reader(write_audio, lambda folder: len(jd.data.sounds.load(folder))),
}
# The first two files of each folder are its data.
FOLDERS = {
    "flat": ["a", "b"],
    "nested": ["a", "last year/march/a"],
    "partitioned": ["team=red/part", "team=blue/part"],
    "with clutter": ["a", "b", "._a", ".ipynb_checkpoints/a", "__MACOSX/a", "_temporary/0/a"],
}
COMPRESSIONS = {
    "gz": gzip.compress,
    "bz2": bz2.compress,
    "xz": lambda content: lzma.compress(content[:50]) + bytes(4) + lzma.compress(content[50:]),
    "zst": lambda content: pa.compress(content, "zstd", asbytes=True),
}


def write_folder(folder: Path, names: list[str], reader: Reader = READERS["table"]) -> Path:
    for number, name in enumerate(names):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        reader.write(folder / name, number)
    return folder


@pytest.mark.parametrize("layout", FOLDERS)
@pytest.mark.parametrize("task", READERS)
def test_every_task_reads_all_data_of_a_folder(task, layout, tmp_path):
    folder = write_folder(tmp_path / "data [1]", FOLDERS[layout], READERS[task])
    assert READERS[task].count(folder) == 2 * ROWS


@pytest.mark.parametrize("task", READERS)
def test_every_task_follows_links_and_reads_their_files_once(task, tmp_path):
    folder = write_folder(tmp_path / "data", ["a", "../.elsewhere/b"], READERS[task])
    (folder / "loop").symlink_to(folder)
    (folder / "2024").symlink_to(tmp_path / ".elsewhere")
    (folder / "latest").symlink_to(folder / "2024")
    with pytest.warns(jd.ResultWarning, match="read once: .*latest/b"):
        assert READERS[task].count(folder) == 2 * ROWS


@pytest.mark.parametrize("task", RECORD_READERS)
def test_patterns_read_a_file_once_and_name_the_folders_that_they_leave_out(task, tmp_path):
    write_folder(tmp_path, ["a", "b", "old/c"])
    count = READERS[task].count
    with pytest.warns(jd.ResultWarning, match="read once: .*a.parquet"):
        assert count([tmp_path / "*.parquet", tmp_path / "old/../a.parquet"]) == 2 * ROWS
    with pytest.warns(jd.ResultWarning, match="leaves out the folders .*old"):
        assert count(tmp_path / "*") == 2 * ROWS

    (tmp_path / "_SUCCESS").write_text("row 1")
    assert count(tmp_path / "**") == 3 * ROWS
    (tmp_path / "README.md").write_text("row 1")
    assert count(tmp_path) == 3 * ROWS


@pytest.mark.parametrize("task", RECORD_READERS)
def test_every_task_opens_feather_and_every_compression(task, tmp_path):
    plain = tmp_path / "a.feather"
    feather.write_feather(make_table(0), plain)
    assert READERS[task].count(plain) == ROWS

    for suffix, compress in COMPRESSIONS.items():
        file = Path(f"{plain}.{suffix}")
        file.write_bytes(compress(plain.read_bytes()))
        assert READERS[task].count(file) == ROWS
        file.write_bytes(file.read_bytes()[:-30])
        with pytest.raises(jd.Refused, match="is damaged"):
            READERS[task].count(file)


def test_partitions_are_columns_of_a_table(tmp_path):
    table = make_table(0).append_column("team", [["dev"] * 10 + ["New York"] * 10])
    parquet.write_to_dataset(table, tmp_path, partition_cols=["team", "y"])
    task = load_table(tmp_path, by="team")
    assert task.metadata["workers"] == ["New York", "dev"]
    order = task.stream.examples["features"][:, 0].argsort()
    assert task.stream.examples["label"][order].tolist() == table["y"].to_pylist()


def test_files_of_one_name_in_two_folders_are_two_workers(tmp_path):
    write_folder(tmp_path, ["north/loans", "south/loans"])
    assert load_table(tmp_path, by="file").metadata["workers"] == ["north-loans", "south-loans"]


def test_test_tables_in_a_subfolder_are_not_trained_on(tmp_path):
    folder = write_folder(tmp_path / "years", ["a", "2025/a"])
    assert len(load_table(folder, test=folder / "2025").stream.shards[0]) == ROWS

    folder = write_folder(tmp_path / "splits", ["train/a", "test/a"])
    assert len(load_table(folder, test=folder, by="file").stream.shards[0]) == ROWS
    with pytest.warns(jd.ResultWarning, match="left out: test/a.parquet"):
        assert count_rows(folder) == ROWS


def test_an_unrelated_table_in_a_subfolder_is_named_and_a_damaged_partition_is_rejected(tmp_path):
    write_folder(tmp_path, ["a", "g=1/b"])
    (tmp_path / "g=1/b.parquet").write_text("code,town\n1,Oslo\n")
    with pytest.warns(jd.ResultWarning, match="left out: g=1/b.parquet"):
        assert count_rows(tmp_path) == ROWS
    (tmp_path / "a.parquet").rename(tmp_path / "g=1/a.parquet")
    with pytest.raises(jd.Refused, match="g=1/b.parquet"):
        count_rows(tmp_path)


def test_all_pairs_of_aligned_files_are_read(tmp_path):
    for name in ("news.en", "news.de", "books.en", "books.de"):
        (tmp_path / f"{name}.gz").write_bytes(gzip.compress(name.encode()))
    for files in (tmp_path, tmp_path / "*.gz", list(tmp_path.iterdir())):
        translations = parallel_texts.load(files, ["de"]).translations
        assert translations == {"de": {"news.en": "news.de", "books.en": "books.de"}}
