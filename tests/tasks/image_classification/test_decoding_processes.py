"""Photographs that other processes decode are those of a plain loop, whatever their source."""

import io

import numpy as np
import pytest
import tensorflow_datasets as tfds
from PIL import Image
from stand_ins import prepared_sets
from support.data_processes import list_processes, use_processes

import jaxdist as jd
from jaxdist.data import photographs
from jaxdist.tasks.image_classification import decoding

pytestmark = [pytest.mark.medium, pytest.mark.processes]

COUNT, DAMAGED, SIDE, SEED = 24, 7, 6, 5


def make_jpeg(number):
    pixels = np.random.default_rng(number).integers(0, 256, (20 + number, 30, 3), np.uint8)
    Image.fromarray(pixels).save(file := io.BytesIO(), "jpeg")
    return file.getvalue()[:-100] if number == DAMAGED else file.getvalue()


class OwnSource:
    def __len__(self):
        return COUNT

    def __getitems__(self, rows):
        return [{"image": make_jpeg(row), "label": row % 2} for row in rows]


class LoadedFiles(list):
    def __getitems__(self, rows):
        return [self[row] for row in rows]


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    root = tmp_path_factory.mktemp("photographs")
    for number in range(COUNT):
        (root / "files" / str(number % 2)).mkdir(exist_ok=True, parents=True)
        (root / "files" / str(number % 2) / f"{number:02}.jpg").write_bytes(make_jpeg(number))
    features = {"image": tfds.features.Image(), "label": tfds.features.ClassLabel(num_classes=2)}
    examples = [{"image": io.BytesIO(make_jpeg(i)), "label": i % 2} for i in range(COUNT)]
    prepared_sets.prepare(root, "photos", features, {"train": examples})
    return {
        "files": jd.data.image_files.load(root / "files", hold_out=False)["train"],
        "records": photographs.load("tfds:photos", "train", data_dir=root),
        "own": OwnSource(),
    }


def crop_in_a_loop(source, step):
    """The batch of two workers with four photographs each, in the order and with the seeds of release 0.5."""
    shards = jd.data.split.iid(COUNT, 2, seed=SEED)
    rows = jd.data.Stream(np.arange(COUNT), shards, batch_size=4, seed=SEED).batch(step)
    images, labels = [], []
    for place, row in enumerate(rows.ravel().tolist()):
        rng = np.random.default_rng((SEED, step, place, 0))
        while len(images) == place:
            (example,) = source.__getitems__([row])
            try:
                image = decoding.square(
                    example["image"],
                    lambda *size, rng=rng: photographs.random_box(*size, rng),
                    side=SIDE,
                )
            except decoding.Unreadable:
                row = int(rng.choice(shards[place // 4]))
                continue
            images.append(image)
            labels.append(example["label"])
    return np.reshape(images, (2, 4, SIDE, SIDE, 3)), np.reshape(labels, (2, 4))


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        ("files", r"1/07\.jpg"),
        ("records", r"record \d+ of .*photos-train"),
        ("own", "photograph 7"),
    ],
)
def test_processes_decode_like_a_loop_and_name_a_damaged_photograph(
    monkeypatch, sources, kind, name
):
    use_processes(monkeypatch)
    source = sources[kind]
    before = list_processes()
    # With a function of its own, the stream shares no pool with those of earlier tests.
    stream = photographs.PhotographStream(
        source, workers=2, batch_size=4, side=SIDE, seed=SEED, preprocess=lambda image, rng: image
    )
    with pytest.warns(jd.ResultWarning, match=f"{name}.* is left out"):
        batches = [stream.batch(step) for step in range(6)]
    assert len(list_processes() - before) == 2
    for step, batch in enumerate(batches):
        images, labels = crop_in_a_loop(source, step)
        assert list(batch) == ["image", "label"]
        np.testing.assert_array_equal(batch["image"], images, strict=True)
        np.testing.assert_array_equal(batch["label"], labels)


def test_an_evaluation_in_processes_has_each_intact_photograph_once(monkeypatch, sources):
    use_processes(monkeypatch)
    monkeypatch.setattr(photographs.decoding_jobs, "_pools", {})
    before = list_processes()
    batches = photographs.central_batches(sources["own"], side=SIDE, batch_size=5)
    with pytest.warns(jd.ResultWarning, match="photograph 7 is left out"):
        images = [batch["image"] for batch in batches()]
    assert len(list_processes() - before) == 2
    assert [*map(len, images)] == [5, 5, 5, 5, 3]
    intact = [make_jpeg(number) for number in range(COUNT) if number != DAMAGED]
    wanted = [decoding.square(jpeg, photographs.central_box, side=SIDE) for jpeg in intact]
    np.testing.assert_array_equal(np.concatenate(images), wanted)


@pytest.mark.filterwarnings("ignore:photograph 7 is left out")
def test_preprocessing_runs_in_the_processes_with_its_own_random_numbers(monkeypatch, sources):
    def mark(image, rng):
        image[0, 0] = rng.integers(256, size=3)
        image[1, 0] = np.random.mtrand.randint(256, size=3)
        return Image.fromarray(image)

    streams = []

    def load(**options):
        stream = photographs.PhotographStream(
            sources["own"],
            workers=2,
            batch_size=4,
            side=SIDE,
            seed=SEED,
            shards=[[0], [1]],
            **options,
        )
        streams.append(stream)  # It keeps its processes.
        return stream.batch(3)["image"]

    plain, here = load(), load(preprocess=mark)
    use_processes(monkeypatch)
    before = list_processes()
    there = load(preprocess=lambda image, rng: mark(image, rng))
    np.testing.assert_array_equal(there[:, :, 2:], plain[:, :, 2:])
    np.testing.assert_array_equal(there, here)
    assert len(np.unique(there[:, :, 0, 0].reshape(8, 3), axis=0)) == 8
    assert len(list_processes() - before) == 2


@pytest.mark.parametrize(
    ("preprocess", "message"),
    [
        (
            lambda x, rng: x / 255,
            r"returns float64\[6, 6, 3\] for .*jpg: expected uint8.* leave out",
        ),
        (lambda x, rng: {"image": x}, r'returns a dict .*\["image"\]'),
    ],
)
def test_preprocessing_that_returns_no_pixels_is_rejected(sources, preprocess, message):
    stream = photographs.PhotographStream(
        sources["files"],
        workers=1,
        batch_size=1,
        side=SIDE,
        seed=0,
        preprocess=preprocess,
    )
    with pytest.raises(jd.Refused, match=message):
        stream.batch(0)


def test_opencv_crops_the_same_regions_and_leaves_unusual_files_to_pillow():
    ramps = np.dstack([*np.mgrid[0:200:4, 0:240:4], np.full((50, 60), 30)]).astype(np.uint8)
    rotation = Image.Exif()
    rotation[0x0112] = 6
    files = []
    for mode, kind, options in [
        ("RGB", "jpeg", {}),
        ("RGB", "jpeg", {"exif": rotation}),
        ("L", "jpeg", {}),
        ("CMYK", "jpeg", {}),
        ("RGB", "png", {}),
    ]:
        Image.fromarray(ramps).convert(mode).save(file := io.BytesIO(), kind, **options)
        files.append(file.getvalue())

    def load(files, decoder):
        source = LoadedFiles([{"image": file} for file in files])
        shards = [[row] for row in range(len(files))]
        stream = photographs.PhotographStream(
            source,
            workers=len(files),
            batch_size=4,
            side=16,
            seed=0,
            shards=shards,
            decoder=decoder,
        )
        return stream.batch(0)["image"].astype(int)

    differences = abs(load(files, "opencv") - load(files, "pillow")).mean((1, 2, 3, 4))
    # The ramps rise by 4 for each pixel, and the crops differ by less than one pixel.
    assert ((differences[:3] > 0) & (differences[:3] < 4)).all()
    assert not differences[3:].any()
    with pytest.warns(jd.ResultWarning, match="truncated"), pytest.raises(jd.Refused):
        load([files[0][:-100]], "opencv")
