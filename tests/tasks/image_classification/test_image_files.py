"""Folders of pictures: their classes, their parts, and what is left out of them."""

import os
import warnings

import numpy as np
import pytest
from PIL import Image

import jaxdist as jd
from jaxdist.tasks.image_classification import image_files


def write(folder, **pictures):
    """Writes so many small pictures for each class, all of one brightness."""
    for name, count in pictures.items():
        (folder / name).mkdir(parents=True, exist_ok=True)
        for i in range(count):
            Image.new("L", (9, 8), 10 * i).save(folder / name / f"{i}.png")
    return folder


def names(part):
    return [
        f"{part.classes[label]} {file}" for label, file in zip(part.labels, part.files, strict=True)
    ]


def test_a_fifth_of_each_class_is_always_the_test_set(tmp_path):
    write(tmp_path, cats=10, dogs=5, emus=1)
    parts, again = image_files.load(tmp_path), image_files.load(tmp_path)
    assert [*parts] == ["train", "test"]
    assert parts["train"].classes == ["cats", "dogs", "emus"]
    assert np.bincount(parts["train"].labels).tolist() == [8, 4, 1]  # the only emu is learned
    assert {*names(parts["train"])}.isdisjoint(names(parts["test"]))
    assert names(parts["test"]) == names(again["test"])


def test_parts_have_the_names_that_people_give_them(tmp_path):
    write(tmp_path / "Train", cats=3, dogs=3)
    write(tmp_path / "val", dogs=2)
    parts = image_files.load(tmp_path)
    assert names(parts["test"]) == ["dogs dogs/0.png", "dogs dogs/1.png"]
    write(tmp_path / "test", cats=1)
    assert {name: len(part) for name, part in image_files.load(tmp_path).items()} == {
        "train": 6,
        "test": 1,
        "validation": 2,
    }


def test_a_test_set_without_classes_is_not_used(tmp_path):
    write(tmp_path / "train", cats=5, dogs=5)
    write(tmp_path, test=2)
    with pytest.warns(UserWarning, match="test is not used: it has no subfolder for each class"):
        assert len(image_files.load(tmp_path)["test"]) == 2


def test_train_can_be_a_class_of_the_current_folder(tmp_path, monkeypatch):
    write(tmp_path, bus=5, train=5)
    monkeypatch.chdir(tmp_path)
    train = image_files.load(".")["train"]
    assert train.classes == ["bus", "train"]
    assert all((train.folder / file).is_file() for file in train.files)


def test_a_non_image_file_is_left_out(tmp_path):
    write(tmp_path, **{"a b": 5, "cafe\u0301 %s": 5, "empty": 0, ".cache": 2, "__MACOSX": 1})
    os.mkdir(os.fsencode(tmp_path) + b"/caf\xe9")
    (tmp_path / "a b" / "notes.txt").write_text("a note")
    (tmp_path / "a b" / ".DS_Store").write_text("")
    (tmp_path / "a b" / "more").symlink_to(tmp_path / ".cache")
    with pytest.warns(UserWarning, match=r"left out: a b/notes.txt, caf\\xe9/, empty/$"):
        parts = image_files.load(tmp_path)
    assert parts["train"].classes == ["a b", "café %s"]
    assert len(parts["train"]) + len(parts["test"]) == 12


def test_a_folder_that_cannot_be_learned_is_rejected(tmp_path, monkeypatch):
    def refused(message, folder=tmp_path, **options):
        with warnings.catch_warnings(action="ignore"), pytest.raises(jd.Refused, match=message):
            image_files.load(folder, **options)

    refused("none is not a folder", tmp_path / "none")
    refused("has no subfolders with images: expected a subfolder for each.*/cats/1.jpg")
    write(tmp_path / "zip", cats=1, dogs=1)
    write(tmp_path, zip=1)
    refused(f"only the class 'zip': if 'cats' is a class, pass {tmp_path}/zip")
    refused("zip has 2 images: expected five", tmp_path / "zip")
    refused(
        "images of 'dogs': expected the classes cats, hens",
        tmp_path / "zip",
        classes=["cats", "hens"],
    )
    write(tmp_path / "train", cats=2, dogs=2)
    write(tmp_path / "test", cats=1, dog=1)
    refused("test has images of 'dog': expected the classes cats, dogs")
    (tmp_path / "train" / "cats" / "IMG_1.HEIC").write_bytes(b"")
    refused("1 images like cats/IMG_1.HEIC: pip install pillow-heif")
    monkeypatch.setitem(Image.EXTENSION, ".heic", "HEIF")  # as that package does
    (tmp_path / "test" / "dog").rename(tmp_path / "test" / "dogs")
    with pytest.warns(jd.ResultWarning, match="zip is not used: the splits are train, test"):
        assert len(image_files.load(tmp_path)["train"]) == 5


def test_classes_that_a_site_lacks_keep_their_place(tmp_path):
    write(tmp_path, dogs=5)
    parts = image_files.load(tmp_path, classes=["cats", "dogs"])
    assert parts["train"].labels.tolist() == [1, 1, 1, 1]


@pytest.mark.parametrize(
    ("train", "test"),
    [
        ("training_set", "test_set"),
        ("seg_train/seg_train", "seg_test/seg_test"),
        ("train", "eval"),
        ("TrainSet/images", "Holdout/images"),
    ],
)
def test_splits_are_never_taken_for_classes(train, test, tmp_path):
    write(tmp_path / train, cats=3, dogs=3)
    write(tmp_path / test, dogs=2)
    parts = image_files.load(tmp_path)
    assert parts["train"].classes == ["cats", "dogs"]
    assert names(parts["test"]) == ["dogs dogs/0.png", "dogs dogs/1.png"]
    assert [len(part) for part in image_files.load_unlabelled(tmp_path).values()] == [6, 2]


def test_unlabelled_splits_are_found_inside_of_a_wrapper_folder(tmp_path):
    write(tmp_path / "Photos", train=6, test=4)
    assert [len(part) for part in image_files.load_unlabelled(tmp_path).values()] == [6, 4]
    (tmp_path / "loose.png").write_bytes((tmp_path / "Photos" / "test" / "0.png").read_bytes())
    assert sum(map(len, image_files.load_unlabelled(tmp_path).values())) == 11


@pytest.mark.parametrize(
    "other", ["test/unknown", "test_images/unknown", "train_extra/cats", "pred/pred"]
)
def test_another_folder_next_to_the_splits_is_named_and_not_used(other, tmp_path):
    write(tmp_path / "train", cats=5, dogs=5)
    write(tmp_path, **{other: 3})
    with pytest.warns(jd.ResultWarning, match=f"{other.split('/')[0]} is not used"):
        assert [len(part) for part in image_files.load(tmp_path).values()] == [8, 2]


@pytest.mark.parametrize(
    "folders",
    ["train test1", "cat dog test/cat test/dog", "cat/train cat/test dog/train dog/test"],
)
def test_a_folder_of_test_images_is_trained_on_only_if_the_classes_are_named(folders, tmp_path):
    write(tmp_path, **dict.fromkeys(folders.split(), 5))
    with pytest.raises(jd.Refused, match="name all classes in classes="):
        image_files.load(tmp_path)
    classes = sorted({name.split("/")[0] for name in folders.split()})
    assert image_files.load(tmp_path, classes=classes)["train"].classes == classes


def test_a_class_may_have_the_word_train_in_its_name(tmp_path):
    classes = "bus/day", "freight_train/day"
    write(tmp_path, **dict.fromkeys(classes, 5))
    found = image_files.load(tmp_path)["train"].classes
    assert found == sorted(name.split("/")[0] for name in classes)
    assert image_files.load(tmp_path, classes=found)["train"].classes == found


@pytest.mark.parametrize("unlabelled", ["test/unknown", "test/test/unknown"])
def test_validation_images_replace_test_images_without_labels(unlabelled, tmp_path):
    write(tmp_path, **{"train/cats": 3, "train/dogs": 3, "val/dogs": 2, unlabelled: 4})
    with pytest.warns(jd.ResultWarning, match="test is not used: its only subfolder 'unknown'"):
        parts = image_files.load(tmp_path)
    assert {name: len(part) for name, part in parts.items()} == {"train": 6, "test": 2}


@pytest.mark.parametrize("wrapper", ["Photos", "archive/Photos"])
@pytest.mark.parametrize("splits", [["train", "test"], ["."]])
@pytest.mark.parametrize("classes", [None, ["dogs", "cats"]])
def test_a_folder_around_the_data_set_is_skipped(wrapper, splits, classes, tmp_path):
    for split in splits:
        write(tmp_path / wrapper / split, cats=5, dogs=5)
    outer = image_files.load(tmp_path, classes=classes)
    inner = image_files.load(tmp_path / wrapper, classes=classes)
    for part in ("train", "test"):
        assert outer[part].folder == inner[part].folder
        assert names(outer[part]) == names(inner[part])


def test_the_only_class_or_split_is_not_skipped(tmp_path):
    write(tmp_path / "site" / "dogs", day=5, night=5)
    parts = image_files.load(tmp_path / "site", classes=["cats", "dogs"])
    assert parts["train"].labels.tolist() == [1] * 8
    write(tmp_path / "set" / "test", cats=5, dogs=5)
    with pytest.raises(jd.Refused, match="only the class 'test'"):
        image_files.load(tmp_path / "set")


@pytest.mark.parametrize(
    ("split", "classes", "subfolders"),
    [
        (".", ["COVID", "Normal"], ["images", "masks"]),
        ("train", ["COVID", "Normal"], ["images", "masks"]),
        (".", ["images", "segmentations"], ["001.A", "002.B"]),
    ],
)
def test_classes_with_the_same_subfolders_and_masks_are_rejected_unless_they_are_named(
    split, classes, subfolders, tmp_path
):
    for name in classes:
        write(tmp_path / split / name, **dict.fromkeys(subfolders, 5))
    with pytest.raises(jd.Refused, match=f"all have the subfolders {', '.join(subfolders)},"):
        image_files.load(tmp_path)
    assert image_files.load(tmp_path, classes=classes)["train"].classes == classes


@pytest.mark.parametrize(
    "folders",
    [
        "a/images b/images",
        "a/2023 a/2024 b/2024 b/2025",
        "a/x a/y b/x b/y c",
        "a/day a/night b/day b/night",
    ],
)
def test_other_subfolders_of_classes_get_no_warning(folders, tmp_path):
    image_files.load(write(tmp_path, **dict.fromkeys(folders.split(), 5)))


def test_a_misspelled_class_of_a_split_is_rejected_whatever_the_split_is_called(tmp_path):
    write(tmp_path / "training_set", cats=3, dogs=3)
    write(tmp_path / "test_set", cats=1, dog=1)
    with pytest.raises(jd.Refused, match="test_set has images of 'dog'"):
        image_files.load(tmp_path)
