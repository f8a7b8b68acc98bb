"""Folders and patterns of tables keep their owners, partitions and splits, or get a warning."""

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import csv, parquet

import jaxdist as jd
from jaxdist.tasks.tables import dataset


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(*names, rows=20, columns=("x", "y")):
    for seed, name in enumerate(names):
        table = pa.table({"x": np.random.default_rng(seed).random(rows), "y": np.arange(rows) % 2})
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        save = csv.write_csv if name.endswith(".csv") else parquet.write_table
        save(table.select(columns), name)


def load(files, by=None, **options):
    return dataset.load(files, "y", by=by, workers=1, seed=0, options=dataset.Options(**options))


def list_splits(files, test=None):
    sheets, for_training = dataset.sheets_of(files, test, "y", dataset.Options())
    names = [sheet.name for sheet in sheets]
    return names[:for_training], names[for_training:]


def test_folders_tell_owners_apart_whose_files_have_one_name():
    paths = ["f/north/data.csv", "f/south/data.csv"]
    write(*paths)
    for files in ("f", "f/*/data.csv", paths):
        assert load(files, "file").shares.names == ("north-data", "south-data")


def test_an_owner_with_files_in_several_folders_gets_a_warning():
    write("2023/north.csv", "2024/north.csv", "2024/south.csv")
    with pytest.warns(jd.ResultWarning, match="one worker: 2023/north.csv, 2024/north.csv"):
        assert load("*/*.csv", "file").shares.names == ("north", "south")


def test_a_partition_column_in_a_pattern_is_used_or_named():
    write("p/c=a/0.parquet", "p/c=b/0.parquet")
    assert load("p/*/*", "c").shares.names == ("a", "b")
    np.testing.assert_array_equal(load("p/*/*", categories=["c"]).features, load("p").features)
    with pytest.warns(jd.ResultWarning, match="partition columns"):
        features = load("p/*/*").features
    np.testing.assert_array_equal(load("p/*/*", drop=["c"]).features, features)


def test_a_test_table_next_to_the_training_table_is_not_trained_on_silently():
    write("k/train.csv", "k/test.csv")
    for test in ("k", "k/test.csv"):
        assert list_splits("k", test) == (["train.csv"], ["test.csv"])
    with pytest.warns(jd.ResultWarning, match="not trained on: test.csv"):
        assert list_splits("k")[0] == ["train.csv"]


def test_a_test_file_is_not_trained_on_under_any_name():
    write("d/a.csv", "d/b.csv", "d/blood_test.csv")
    Path("d/soft.csv").symlink_to("b.csv")
    Path("hard.csv").hardlink_to("d/b.csv")
    for files in ("d/[ab]*.csv", ["d/a.csv", "d/blood_test.csv", "d/soft.csv", "hard.csv"]):
        assert list_splits(files, "d/b.csv") == (["a.csv", "blood_test.csv"], ["b.csv"])
    with pytest.raises(jd.Refused, match="all training files are also test files"):
        list_splits("d/b.csv", "hard.csv")


def test_the_folders_of_splits_are_not_pooled_silently():
    write("s/train/a.csv", "s/test/a.csv", "s/val/a.csv")
    with pytest.warns(jd.ResultWarning, match="not trained on: test/a.csv, val/a.csv"):
        assert list_splits("s/**/*.csv")[0] == ["a.csv"]
    with pytest.warns(jd.ResultWarning, match="left out: test/a.csv"):
        assert list_splits("s", "s") == (["train/a.csv"], ["val/a.csv"])


def test_an_empty_part_is_skipped():
    write("e/c=a/part-0.parquet", rows=0)
    with pytest.raises(jd.Refused, match="no rows"):
        load("e")
    write("e/c=a/part-1.parquet")
    assert len(load("e").targets) == 20


def test_a_test_table_without_the_label_column_has_hidden_labels():
    write("k/train.csv")
    write("k/test.csv", columns=["x"])
    for files, test in (("k/train.csv", "k/test.csv"), ("k", "k")):
        with pytest.raises(jd.Refused, match="test.csv has no column 'y', as if the labels"):
            list_splits(files, test)
