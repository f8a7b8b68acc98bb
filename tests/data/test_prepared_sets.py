"""Data sets of TFDS: prepared, found, decoded once; and what is said where they are not there."""

import shutil
import subprocess
import sys
import threading

import numpy as np
import pytest
from stand_ins import prepared_sets

from jaxdist import ResultWarning, data, tasks
from jaxdist.data import preparing
from jaxdist.data.tfds_reading import arrays
from jaxdist.storage import array_cache

NUMERIC = ["image", "label"]


@pytest.fixture(autouse=True)
def cache(tmp_path_factory, monkeypatch):
    folder = tmp_path_factory.mktemp("cache")
    monkeypatch.setenv("XDG_CACHE_HOME", str(folder))
    return folder


@pytest.fixture(scope="module")
def mnist(tmp_path_factory):
    """A folder of prepared sets with a small MNIST in it."""
    folder = tmp_path_factory.mktemp("sets")
    prepared_sets.write_mnist(folder)
    return folder


@pytest.fixture(scope="module")
def digits(tmp_path_factory):
    """A folder of prepared sets with our own digits in it, prepared with the network switched off."""
    folder = tmp_path_factory.mktemp("own")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("JAXDIST_OFFLINE", "1")
        data.prepare("digits", data_dir=folder)
    return folder


@pytest.mark.medium
def test_our_own_digits_are_prepared_offline_and_hold_the_same_arrays(digits):
    direct = data.digits.load()
    train = data.tfds.load("tfds:digits", "train", data_dir=digits)
    test = data.tfds.load("tfds:digits", "test", data_dir=digits)
    for got, wanted in (
        (train["image"], direct.train_images),
        (train["label"], direct.train_labels),
        (test["image"], direct.test_images),
        (test["label"], direct.test_labels),
    ):
        assert got.dtype == wanted.dtype
        np.testing.assert_array_equal(got, wanted)


def test_preparing_again_does_nothing(digits):
    messages = []
    before = (digits / "digits" / "1.0.0" / "dataset_info.json").stat().st_mtime_ns
    path = data.prepare("tfds:digits", data_dir=digits, log=messages.append)
    assert messages == [f"already prepared: {path}"]
    assert (path / "dataset_info.json").stat().st_mtime_ns == before


@pytest.mark.medium
def test_slices_select_the_requested_examples(digits):
    whole = data.tfds.load("tfds:digits", "train", data_dir=digits)["label"]
    slices = {"train[:80%]": whole[:1150], "train[80%:]": whole[1150:], "train[5:9]": whole[5:9]}
    for split, wanted in slices.items():
        got = data.tfds.load("tfds:digits", split, data_dir=digits)["label"]
        np.testing.assert_array_equal(got, wanted)
    both = data.tfds.load("tfds:digits:1.0.0", "train+test", data_dir=digits)["label"]
    assert len(both) == 1797


@pytest.mark.parametrize(
    ("name", "split", "message"),
    [
        ("tfds:digits", "trian", "Unknown split 'trian'.*there are: train.*1437.*test.*360"),
        ("tfds:digits", "train[:0]", "has no examples; there are"),
        ("tfds:digits", "train[:9999]", "9999.*1437"),
        ("tfds:digits", "train[", "Error parsing"),
        ("tfds:digits:2.0.0", "train", "not prepared.*jaxdist data prepare digits:2.0.0"),
        (
            "tfds:nothing",
            "train",
            r"not prepared.*'jaxdist\[prepare\]' and jaxdist data prepare nothing",
        ),
        ("digits", "train", "write tfds:mnist"),
        ("tfds:../digits", "train", "is not a data set"),
        ("tfds:digits/../..", "train", "is not a data set"),
    ],
)
def test_a_missing_data_set_is_named_with_a_suggested_fix(digits, name, split, message):
    with pytest.raises(ValueError, match=message) as error:
        data.tfds.load(name, split, data_dir=digits)
    assert "\n" not in str(error.value)


@pytest.mark.medium
def test_images_are_decoded_once(mnist, monkeypatch):
    images, labels = prepared_sets.drawn(prepared_sets.TRAIN, seed=0)
    with pytest.warns(ResultWarning, match=r"left out: name \(text\)"):
        first = data.tfds.load("tfds:mnist", "train", data_dir=mnist)
    assert sorted(first) == ["image", "label"], "text is left out"
    np.testing.assert_array_equal(first["image"], images)
    np.testing.assert_array_equal(first["label"], labels)
    assert first["label"].dtype == np.int32
    with pytest.raises(ValueError, match="read-only"):
        first["image"][0] = 0
    assert list(data.tfds.load("tfds:mnist", "train", features=["label"], data_dir=mnist)) == [
        "label"
    ]
    with pytest.raises(ValueError, match="no feature 'title'.*image, label, name"):
        data.tfds.load("tfds:mnist", "train", features=["title"], data_dir=mnist)

    monkeypatch.setattr(arrays, "_decode", lambda *_: pytest.fail("decoded again"))
    with pytest.warns(ResultWarning, match="left out: name"):
        again = data.tfds.load("tfds:mnist", "train", data_dir=mnist)
    np.testing.assert_array_equal(again["label"], labels)


@pytest.mark.parametrize("spoil", ["cut", "flip"])
def test_arrays_that_were_spoiled_are_decoded_again(mnist, spoil, cache):
    # A copy, because the file itself is mapped into memory.
    wanted = data.tfds.load("tfds:mnist", "test", features=NUMERIC, data_dir=mnist)["image"].copy()
    (file,) = cache.rglob("image.npy")
    content = bytearray(file.read_bytes())
    if spoil == "cut":
        content = content[:1000]
    else:
        content[5000] ^= 1
    file.write_bytes(content)
    again = data.tfds.load("tfds:mnist", "test", features=NUMERIC, data_dir=mnist)
    np.testing.assert_array_equal(again["image"], wanted)
    assert file.read_bytes() != content, "and kept again"


LOADING = """
import sys
from pathlib import Path
import numpy as np
from jaxdist import data
from jaxdist.data.tfds_reading import arrays
decode = arrays._decode
def counted(*given):
    Path(sys.argv[2], str(len([*Path(sys.argv[2]).iterdir()]))).touch()
    return decode(*given)
arrays._decode = counted
images = data.tfds.load("tfds:mnist", "train[:99]", data_dir=sys.argv[1])["image"]
print(int(images.sum(dtype=int)))
"""


@pytest.mark.medium
def test_of_several_processes_one_decodes(mnist, tmp_path):
    command = [sys.executable, "-c", LOADING, str(mnist), str(tmp_path)]
    started = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    assert len({process.communicate()[0] for process in started}) == 1
    assert [process.returncode for process in started] == [0, 0, 0]
    assert len([*tmp_path.iterdir()]) == 1


def test_a_folder_that_was_copied_is_used_and_one_that_cannot_be_written_does_no_harm(tmp_path):
    made = []

    def make():
        made.append(1)
        return {"x": np.arange(4)}

    array_cache.load_or_create(tmp_path / "a", make)
    shutil.copytree(tmp_path / "a", tmp_path / "b", copy_function=shutil.copyfile)
    assert array_cache.load_or_create(tmp_path / "b", make)["x"].tolist() == [0, 1, 2, 3]
    assert made == [1]
    (tmp_path / "file").touch()
    kept = array_cache.load_or_create(tmp_path / "file" / "c", make)["x"]
    assert not kept.flags.writeable


def test_the_newest_version_and_the_configs_are_found(tmp_path):
    for folder in ("a/1.9.0", "a/1.10.0", "b/small/1.0.0", "b/large/1.0.0", "c/incomplete"):
        path = tmp_path / folder
        path.mkdir(parents=True)
        if "incomplete" not in folder:
            (path / "dataset_info.json").write_text('{"fileFormat": "array_record"}')
    assert data.tfds.find("tfds:a", data_dir=tmp_path).name == "1.10.0"
    assert data.tfds.find("tfds:a:1.9.0", data_dir=tmp_path).name == "1.9.0"
    assert data.tfds.find("tfds:b/small", data_dir=tmp_path).parent.name == "small"
    with pytest.raises(ValueError, match="configs large, small: write tfds:b/large"):
        data.tfds.find("tfds:b", data_dir=tmp_path)
    assert data.tfds.prepared(tmp_path) == [
        "tfds:a:1.10.0", "tfds:a:1.9.0", "tfds:b/large:1.0.0", "tfds:b/small:1.0.0",
    ]  # fmt: skip


def test_an_unknown_name_gets_suggestions(tmp_path):
    with pytest.raises(ValueError, match="no data set 'mnits'; did you mean mnist"):
        data.prepare("mnits", data_dir=tmp_path)


def test_without_tensorflow_the_extra_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(preparing.importlib.util, "find_spec", lambda name: None)
    with pytest.raises(ValueError, match=r"needs TensorFlow.*jaxdist\[prepare\]"):
        data.prepare("mnist", data_dir=tmp_path)


def test_without_a_network_the_files_are_named_before_any_download(tmp_path, monkeypatch):
    monkeypatch.setattr(preparing.importlib.util, "find_spec", lambda name: name)
    monkeypatch.setenv("JAXDIST_OFFLINE", "1")
    monkeypatch.setattr(preparing.socket, "getaddrinfo", lambda *_, **__: pytest.fail("a download"))
    with pytest.raises(ValueError, match="storage.googleapis.com does not answer") as error:
        data.prepare("mnist", data_dir=tmp_path)
    assert str(tmp_path / "downloads" / "manual") in str(error.value)
    assert str(error.value).count("ubyte.gz (from https://") == 4
    # A file that is there is not asked for again.
    manual = tmp_path / "downloads" / "manual"
    manual.mkdir(parents=True)
    (manual / "train-images-idx3-ubyte.gz").write_bytes(b"")
    with pytest.raises(ValueError, match="does not answer") as error:
        data.prepare("mnist", data_dir=tmp_path)
    assert "train-images" not in str(error.value)


def test_a_host_that_never_answers_is_given_up(monkeypatch):
    for name in ("JAXDIST_OFFLINE", "https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)

    released = threading.Event()
    ended = threading.Event()

    def wait(*arguments, **keywords):
        released.wait(60)
        ended.set()
        raise OSError

    monkeypatch.setattr(preparing.socket, "create_connection", wait)
    assert not preparing.reachable("nowhere.invalid", seconds=0.05)
    assert not ended.is_set()
    released.set()


def test_the_task_learns_from_a_prepared_mnist(mnist):
    task = tasks.mnist(4, batch_size=8, train="train[:50%]", test="train[50%:]", data_dir=mnist)
    assert task.stream.batch(0)["image"].shape == (4, 8, 28, 28, 1)
    assert sum(map(len, task.stream.shards)) == 256
    (batch,) = task.evaluations["test"].batches()
    assert len(batch["label"]) == 256


@pytest.mark.slow
def test_importing_jaxdist_imports_no_tfds():
    code = "import sys, jaxdist; jaxdist.data.tfds; print('tensorflow_datasets' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "False\n"


def test_a_name_finds_the_default_config_and_a_version_with_wildcards(tmp_path):
    for folder in ("plain/1.0.0", "plain/1.2.0", "plain/2.0.0", "bytes/1.0.0", ".config"):
        (tmp_path / "reviews" / folder).mkdir(parents=True)
        (tmp_path / "reviews" / folder / "dataset_info.json").touch()
    (tmp_path / "reviews/.config/metadata.json").write_text('{"default_config_name": "plain"}')
    newest = data.tfds.find("tfds:reviews", data_dir=tmp_path)
    assert newest == tmp_path / "reviews/plain/2.0.0"
    assert data.tfds.find("tfds:reviews:1.*.*", data_dir=tmp_path) == newest.with_name("1.2.0")
    with pytest.raises(ValueError, match="a split is not part of the name"):
        data.tfds.find("tfds:reviews:train[:90%]", data_dir=tmp_path)
    for inside in (newest, newest.parent):
        with pytest.raises(ValueError, match="expected the folder of all data sets"):
            data.tfds.find("tfds:reviews", data_dir=inside)
