"""Past a limit comes one line, before much memory is taken; the page of limits has them all."""

import bz2
import gzip
import lzma
import tracemalloc
import zipfile

import jax
import numpy as np
import openpyxl
import optax
import pyarrow as pa
import pytest
import runs
from pyarrow import parquet

import jaxdist as jd
from jaxdist import limits
from jaxdist.cli import main
from jaxdist.data.readers import table_files
from jaxdist.tasks.object_detection import coco

DEEP = "[" * 100_000 + "]" * 100_000


def test_the_page_has_every_limit():
    page = (runs.ROOT / "docs/reference/limits.md").read_text()
    for limit in (x for x in vars(limits).values() if isinstance(x, limits.Limit)):
        forms = (
            f" {limit.most:,} ",
            f" {limit.most / limits.MIB:g} MiB",
            f" {limit.most / limits.GIB:g} GiB",
        )
        assert any(form in page for form in forms), limit


def zipped(path, content):
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("a.csv", content)


@pytest.mark.parametrize("pack", [gzip.compress, bz2.compress, lzma.compress, None])
def test_unpacking_stops_at_the_limit(tmp_path, monkeypatch, pack):
    file, part = tmp_path / "packed", b"a,b\n" + b"1,2\n" * 2**16
    if pack:
        file.write_bytes(pack(part) * 256)
    else:
        zipped(file, part * 32)
    monkeypatch.setattr(limits, "UNPACKED_BYTES", limits.Limit(2**20, "bytes"))
    tracemalloc.start()
    try:
        with pytest.raises(jd.Refused, match="more than 100 times its size"):
            table_files.read(file, ["a"])
        assert tracemalloc.get_traced_memory()[1] < 20 * 2**20
    finally:
        tracemalloc.stop()


def test_a_large_file_with_a_usual_ratio_is_read(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "UNPACKED_BYTES", limits.Limit(100, "bytes"))
    (tmp_path / "a.gz").write_bytes(gzip.compress("\n".join(["a", *map(str, range(999))]).encode()))
    assert table_files.read(tmp_path / "a.gz", ["a"])[0].rows == 999


def far_cell(path):
    book = openpyxl.Workbook()
    book.active["A1"], book.active["XFD1000000"] = "a", 1
    book.save(path)


def constant_parquet(path):
    parquet.write_table(pa.table({"a": np.zeros(10**6, np.int8)}), path)


@pytest.mark.parametrize(
    ("write", "message"),
    [
        (lambda path: path.write_bytes(gzip.compress(bytes(2**21))), "zero bytes"),
        (lambda path: path.write_text("a" + "," * 100_000), "has 100,001 columns"),
        (far_cell, "from A1 to XFD1000000, has 16,384,000,000 cells"),
        (constant_parquet, "has 1,000,000 cells"),
    ],
)
def test_a_small_file_of_a_huge_table_is_rejected(tmp_path, monkeypatch, write, message):
    monkeypatch.setattr(limits, "PARQUET_CELLS", limits.Limit(1000, "cells"))
    write(tmp_path / "table")
    with pytest.raises(jd.Refused, match=message):
        table_files.read(tmp_path / "table", ["a"])


@pytest.mark.parametrize(
    "text", [DEEP, DEEP[99_800:100_200]], ids=["past Python", "past the limit"]
)
def test_deeply_nested_json_is_rejected(tmp_path, text):
    for name, read in {
        "model.json": lambda file: jd.load_model(file.parent),
        "boxes.json": coco._content,
        "texts.jsonl": lambda file: jd.data.text.load(file, context=8),
    }.items():
        (tmp_path / name).write_text(text)
        with pytest.raises(jd.Refused, match="more than 100 levels of nesting"):
            read(tmp_path / name)


@pytest.mark.parametrize(
    "make",
    [
        lambda: jd.topology.ring(10**7),
        lambda: jd.topology.complete(5000),
        lambda: jd.topology.torus(60_000, 60_000),
        lambda: jd.topology.random_matching(60_000, 9_000, seed=0),
        lambda: jd.data.Stream(np.ones(4), [np.arange(4)], batch_size=10**9, seed=0),
        lambda: jd.tasks.table({"id": np.arange(70_000), "y": np.ones(70_000)}, label="y", by="id"),
        lambda: jd.local_sgd(optax.sgd(0.1), period=10**10),
        lambda: jd.Joint("unused", site=0, sites=10**9),
        lambda: jd.models.GPT(layers=10**8).init(jax.random.key(0), np.ones((1, 2), int)),
        lambda: jd.models.Llama(vocabulary=10**10).init(jax.random.key(0), np.ones((1, 2), int)),
        lambda: jd.sweep(print, "unused", seeds=10**9),
    ],
)
def test_a_huge_size_is_rejected_before_anything_is_built(make):
    with pytest.raises(jd.Refused, match="and the limit is"):
        make()


def test_a_failed_allocation_gives_a_one_line_error(tmp_path, capsys):
    (tmp_path / "huge.py").write_text("def experiment():\n    raise MemoryError('8 TiB')\n")
    assert main.main(["check", str(tmp_path / "huge.py")]) == 2
    assert capsys.readouterr().err.startswith("jaxdist: this host is out of memory (8 TiB)")


def test_a_command_reports_a_limit_in_a_one_line_error_and_a_variable_lifts_it(capsys, monkeypatch):
    assert main.main(["check", str(runs.CONFIGS / "digits_gossip.py"), "--workers", "1e7"]) == 2
    assert (
        capsys.readouterr().err
        == "jaxdist: the topology one_peer_exponential has 10,000,000 workers, and the limit is 65,536; "
        "see docs/reference/limits.md\n"
    )
    monkeypatch.setenv(limits.LIFTED, "1")
    assert jd.topology.star(65_537).size == 65_537
