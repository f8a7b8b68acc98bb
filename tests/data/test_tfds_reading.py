"""Data sets of TFDS are read in any format and place, as TFDS reads them, and are never written to."""

import json
import pickle
import shutil

import jax
import numpy as np
import pytest
import tensorflow_datasets as tfds
from cases import sample
from stand_ins import object_stores, prepared_sets

import jaxdist as jd
from jaxdist.data.tfds_reading import progress
from jaxdist.run.record import config_dependencies
from jaxdist.storage import paths
from jaxdist.tasks.language_modeling import tfds_texts

pytestmark = pytest.mark.medium

NAME = "tfds:wines"
FORMATS = ("array_record", "tfrecord", "parquet")
FEATURES = {
    "number": np.int64,
    "measures": {"acid": np.float32, "is_red": np.bool_},
    "image": tfds.features.Image(shape=(4, 4, 3)),
    "label": tfds.features.ClassLabel(names=["dry", "sweet"]),
    "text": tfds.features.Text(),
    "tokens": tfds.features.Tensor(shape=(None,), dtype=np.int32),
    "reviews": tfds.features.Sequence({"stars": np.int32, "by": tfds.features.Text()}),
}


def make_wine(number):
    return {
        "number": number,
        "measures": {"acid": number / 3, "is_red": number % 3 == 0},
        "image": prepared_sets.png(np.full((4, 4, 3), number, np.uint8)),
        "label": number % 2 if number < 36 else -1,
        "text": f"Rosé number {number} tastes of {number * 7} berries.",
        "tokens": np.arange(number % 4, dtype=np.int32),
        "reviews": [{"stars": k, "by": f"guest {k}"} for k in range(number % 3)],
    }


def convert_to_lists(value):
    if isinstance(value, np.ndarray | list):
        return [convert_to_lists(item) for item in value]
    return value.decode() if isinstance(value, bytes) else value


def load_numbers(data_dir, split="train"):
    return jd.data.tfds.load(NAME, split, features=["number"], data_dir=data_dir)["number"].tolist()


@pytest.fixture(scope="module")
def sets(tmp_path_factory):
    """A folder with the same data set in each format; the labels of `test` are hidden."""
    root = tmp_path_factory.mktemp("sets")
    splits = {"train": range(30), "validation": range(30, 36), "test": range(36, 42)}
    for file_format in FORMATS:
        examples = {split: list(map(make_wine, numbers)) for split, numbers in splits.items()}
        prepared_sets.prepare(
            root / file_format, "wines", FEATURES, examples, file_format=file_format, shards=3
        )
    return root


@pytest.fixture
def wines(sets, tmp_path, monkeypatch):
    """The folder of a copy in TFRecord, in `TFDS_DATA_DIR`."""
    shutil.copytree(sets / "tfrecord", tmp_path / "sets")
    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path / "sets"))
    return jd.data.tfds.find(NAME)


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.mark.parametrize("file_format", FORMATS)
def test_every_feature_and_split_equals_that_of_tfds(sets, file_format):
    builder = tfds.builder_from_directory(sets / "array_record/wines/3.0.1")
    for split in ("train", "validation[-2:]+train[25%:80%]", *tfds.even_splits("train", 4)):
        expected = jax.tree.map(convert_to_lists, list(builder.as_data_source(split)))
        columns = jd.data.tfds.load(NAME, split, features=FEATURES, data_dir=sets / file_format)
        rows = [
            jax.tree.map(lambda x, i=i: convert_to_lists(x[i]), columns)
            for i in range(len(columns["text"]))
        ]
        assert rows == expected
        assert isinstance(columns["text"][0], str)

        source = jd.data.tfds.data_source(NAME, split, data_dir=sets / file_format)
        in_loader_process = pickle.loads(pickle.dumps(source))
        assert jax.tree.map(convert_to_lists, list(in_loader_process)) == expected


@pytest.mark.parametrize("file_format", FORMATS)
def test_a_selection_of_rows_is_read_elsewhere_and_names_its_records(sets, tmp_path, file_format):
    shutil.copytree(sets / file_format, tmp_path / "sets")
    records = jd.data.tfds.data_source(NAME, "train[5:]", data_dir=tmp_path / "sets").data_source
    selection = pickle.loads(pickle.dumps(records.take(np.array([20, 5, 7]))))
    for record, number in zip(selection, [25, 10, 12], strict=True):
        assert f"number {number} ".encode() in record
    (file,) = (tmp_path / "sets").rglob("*-train.*-00001-of-00003")
    assert selection.describe(2) == f"record 3 of {file}"

    (file,) = (tmp_path / "sets").rglob("*-train.*-00000-of-00003")
    for copy in tmp_path.rglob(file.name):
        if copy.is_file():
            copy.write_bytes(b"")
    with pytest.raises(jd.Refused, match=f"{file} is damaged at record 9"):
        records.take(np.array([3]))[0]


def test_features_that_tfds_decodes_only_with_tensorflow_are_read(tmp_path, monkeypatch):
    features = {
        "frames": tfds.features.Sequence(tfds.features.Image(shape=(2, 2, 3))),
        "depth": tfds.features.Image(shape=(2, 2, 1), dtype=np.uint16),
        "ragged": tfds.features.Sequence(tfds.features.Sequence(np.int32)),
        "zipped": tfds.features.Tensor(shape=(None, None), dtype=np.int32, encoding="zlib"),
    }
    examples = [
        {
            "frames": [prepared_sets.png(np.full((2, 2), k, np.uint8)) for k in range(size)],
            "depth": prepared_sets.png(np.full((2, 2), 1000 * size, np.uint16)),
            "ragged": [[size] * k for k in range(size)],
            "zipped": np.eye(size + 1, dtype=np.int32),
        }
        for size in (0, 3)
    ]
    with monkeypatch.context() as patch:
        # TFDS asks TensorFlow for this dtype when it writes nested sequences.
        patch.setattr(tfds.features.TensorInfo, "dtype", property(lambda info: info.np_dtype))
        prepared_sets.prepare(tmp_path, "wines", features, {"train": examples})
    columns = jd.data.tfds.load(NAME, "train", features=features, data_dir=tmp_path)
    assert columns["frames"][0].shape == (0, 2, 2, 3)
    assert columns["frames"][1][:, 0, 0].tolist() == [[0, 0, 0], [1, 1, 1], [2, 2, 2]]
    assert columns["depth"][:, 0, 0, 0].tolist() == [0, 3000]
    assert convert_to_lists(columns["ragged"]) == [[], [[], [3], [3, 3]]]
    np.testing.assert_array_equal(columns["zipped"][1], np.eye(4))


def test_audio_is_read_at_its_sample_rate(tmp_path, monkeypatch):
    soundfile = pytest.importorskip("soundfile")
    prepared_sets.write_speech(tmp_path)
    (file,) = tmp_path.rglob("features.json")
    description = json.loads(file.read_text())
    speech = description["featuresDict"]["features"]["speech"]
    speech["pythonClassName"] = "tensorflow_datasets.core.features.audio_feature.Audio"
    speech["audio"] = {**speech.pop("tensor"), "sampleRate": "8000"}
    file.write_text(json.dumps(description))

    monkeypatch.setenv("TFDS_DATA_DIR", str(tmp_path))
    recordings = jd.data.sounds.load("tfds:librispeech", part="train_clean100")
    samples, rate = soundfile.read(recordings.files[0], dtype="int16")
    assert rate == 8000
    np.testing.assert_array_equal(samples, prepared_sets.melody(recordings.texts[0], 16000))


def test_by_default_what_a_stream_cannot_batch_is_left_out_and_named(wines):
    with pytest.warns(jd.ResultWarning) as warnings:
        columns = jd.data.tfds.load(NAME, "train")
    for feature in ("text (text)", "reviews/by", "reviews/stars", "tokens (varying shape)"):
        assert feature in str(warnings[0].message)
    batch = jd.data.Stream(columns, [np.arange(30)], batch_size=4, seed=0).batch(0)
    assert batch.keys() == {"image", "label", "measures", "number"}
    np.testing.assert_array_equal(batch["measures"]["is_red"], batch["number"] % 3 == 0)


def test_the_original_is_untouched_and_progress_is_shown(wines, monkeypatch, capsys):
    def list_files():
        return {path: path.stat().st_mtime_ns for path in wines.parent.rglob("*")}

    before = list_files()
    monkeypatch.setattr(progress, "INTERVAL_SECONDS", 0)
    assert load_numbers(None) == list(range(30))
    assert list_files() == before
    assert "reading the files of tfds:wines: 67%" in capsys.readouterr().err


def test_a_cache_that_cannot_be_written_does_no_harm(wines, cache):
    cache.touch()
    assert load_numbers(None) == list(range(30))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("scheme", "file_format"), sample([("s3", "tfrecord"), ("gs", "array_record")])
)
def test_only_the_files_of_a_split_are_downloaded_and_only_once(sets, cache, scheme, file_format):
    with object_stores.serving(scheme):
        url = object_stores.fresh(scheme)
        for file in (sets / file_format / "wines/3.0.1").iterdir():
            paths.write(paths.folder(url) / "wines/3.0.1" / file.name, file.read_bytes())
        before = paths.sizes_below(paths.folder(url))

        assert jd.data.tfds.prepared(url) == ["tfds:wines:3.0.1"]
        assert load_numbers(url, "train[12:15]") == [12, 13, 14]
        (download,) = cache.rglob("files/*-of-00003")
        downloaded_at = download.stat().st_mtime_ns
        assert load_numbers(url) == list(range(30))
        assert download.stat().st_mtime_ns == downloaded_at
        assert len(list(cache.rglob("files/*-of-00003"))) == 3
        assert paths.sizes_below(paths.folder(url)) == before


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda content: content[:-3], "damaged at record 10"),
        (lambda content: content.replace(b"number 2", b"number 3"), "damaged at record 3"),
        (lambda content: b"\xff" * 8 + content[8:], "damaged at record 1:"),
        (lambda content: b"", "has 0 examples: expected 10"),
    ],
)
def test_a_file_that_changes_is_read_again_and_its_damage_is_named(wines, damage, message):
    load_numbers(None)
    file = wines / "wines-train.tfrecord-00000-of-00003"
    file.write_bytes(damage(file.read_bytes()))
    with pytest.raises(jd.Refused, match=f"{file.name}.* {message}"):
        load_numbers(None)
    file.unlink()
    with pytest.raises(jd.Refused, match=f"lacks the file {file.name}"):
        load_numbers(None)


def test_a_list_of_splits_is_rejected(wines):
    with pytest.raises(jd.Refused, match="expected one split"):
        load_numbers(None, tfds.even_splits("train", 2))


def test_filling_the_cache_does_not_change_the_files_that_a_config_depends_on(wines, tmp_path):
    settings = tmp_path / "settings.json"
    settings.write_text("{}")
    for _ in range(2):
        with config_dependencies.recording_opened_files() as opened:
            settings.read_text()
            load_numbers(None)
        assert list(config_dependencies.compute_checksums(opened, tmp_path / "config.py")) == [
            "./settings.json"
        ]


def test_hidden_labels_are_counted_at_every_load(wines):
    for _ in range(2):
        with pytest.warns(jd.ResultWarning, match="'label' is hidden .* 6 of the 36 examples"):
            jd.data.tfds.load(NAME, "train+test", features=["label"])


@pytest.mark.parametrize("task", ["tfds_images", "photographs"])
def test_tasks_reject_hidden_labels_and_overlapping_splits(wines, task):
    def make_task(train, test):
        return getattr(jd.tasks, task)(2, name=NAME, model=jd.models.MLP(), train=train, test=test)

    make_task(*tfds.even_splits("train", 2))
    with pytest.raises(jd.Refused, match="split 'test' of tfds:wines has hidden labels"):
        make_task("train", "test")
    with pytest.raises(jd.Refused, match="9 of the 21 examples in the test split"):
        make_task("train[:80%]", "train[50%:]+validation")


def test_too_few_classes_of_photographs_are_rejected_with_the_right_number(wines):
    count = jd.data.tfds.data_source(NAME, "train").dataset_info.features["label"].num_classes
    with pytest.raises(jd.Refused, match=f"write classes={count},"):
        jd.tasks.photographs(2, name=NAME, model=jd.models.MLP(), classes=1)


def test_a_text_set_is_called_by_its_name(wines):
    task = jd.tasks.text(2, file=NAME, held_out=NAME, context=16)
    assert "the split 'train' of tfds:wines" in " ".join(task.read)


def test_a_text_set_gives_the_batches_of_its_texts(wines, sets):
    def read_batches(file, held_out):
        task = jd.tasks.text(2, file=file, held_out=held_out, context=16)
        return jax.tree.map(
            np.ndarray.tolist, [task.stream.batch(3), *task.evaluations["test"].batches()]
        )

    records = [{"text": make_wine(number)["text"]} for number in range(36)]
    expected = read_batches(records[:30], records[30:])
    assert read_batches(NAME, NAME) == expected
    builder = tfds.builder_from_directory(sets / "array_record/wines/3.0.1")
    assert read_batches(*builder.as_data_source(["train", "validation"])) == expected


def test_the_records_of_a_text_set_have_paths_and_lists_of_messages(wines):
    record = list(tfds_texts.resolve(NAME, encoding=None))[2]
    assert record["measures/is_red"] is False
    assert record["reviews"] == [{"by": "guest 0", "stars": 0}, {"by": "guest 1", "stars": 1}]
