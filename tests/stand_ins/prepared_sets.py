"""Small data sets that look like the real ones: images as TFDS prepares them, and loans."""

import io
import wave
from pathlib import Path
from typing import Any

import jax
import numpy as np
import tensorflow_datasets as tfds
from PIL import Image
from tensorflow_datasets.core.registered import skip_registration
from tensorflow_datasets.core.utils import gcs_utils

import jaxdist as jd

# TFDS would otherwise look for every data set in its public bucket.
gcs_utils._is_gcs_disabled = True

TRAIN, TEST = 512, 40


def drawn(count: int, *, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Images uint8 [count, 28, 28, 1] with a bright row that tells the label, and labels."""
    draw = np.random.default_rng(seed)
    labels = draw.integers(0, 10, count)
    images = draw.integers(0, 60, (count, 28, 28, 1)).astype(np.uint8)
    images[np.arange(count), 2 * labels + 4] = 255
    return images, labels


def write_mnist(data_dir: Path) -> Path:
    """Prepares it in a folder; returns the path of the set."""
    splits = {"train": drawn(TRAIN, seed=0), "test": drawn(TEST, seed=1)}
    return write_images(data_dir, "mnist", splits, shape=(28, 28, 1))


def write_cifar10(data_dir: Path) -> Path:
    """Prepares noise as TFDS prepares CIFAR-10."""
    draw = np.random.default_rng(0)
    splits = {
        part: (draw.integers(0, 256, (count, 32, 32, 3), np.uint8), draw.integers(0, 10, count))
        for part, count in (("train", TRAIN), ("test", TEST))
    }
    return write_images(data_dir, "cifar10", splits, shape=(32, 32, 3))


def write_imagenet(data_dir: Path) -> Path:
    """Prepares 16 and 8 photographs of noise, of different sizes, as TFDS prepares ImageNet."""
    draw = np.random.default_rng(0)
    splits = {
        part: (
            [draw.integers(0, 256, (40 + 2 * k, 64 - k, 3), np.uint8) for k in range(count)],
            draw.integers(0, 1000, count),
        )
        for part, count in (("train", 16), ("validation", 8))
    }
    return write_images(data_dir, "imagenet2012", splits, shape=(None, None, 3), classes=1000)


def write_pictures(folder: Path, *, classes: int = 2, count: int = 20) -> None:
    """Writes so many pictures of each class, whose brightness tells it, into a folder for each."""
    for label in range(classes):
        place = folder / f"class {label}"
        place.mkdir(parents=True)
        for i in range(count):
            Image.new("RGB", (40, 36 + i), (200 * label // classes + i,) * 3).save(
                place / f"{i}.png"
            )


def write_vit(folder: Path, *, side: int = 16) -> None:
    """Writes a small pretrained vision transformer, of which all parameters are 1, into a folder."""
    model = jd.models.ViT(8, 1, heads=2, width=8, classes=5, class_token=True)
    images = np.zeros((1, side, side, 3), np.float32)
    shapes = jax.eval_shape(model.init, jax.random.key(0), images)["params"]
    params = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), shapes)
    jd.models.save_pretrained(folder, model, params, pixels=((0.5,) * 3, (0.25,) * 3))


def write_images(
    data_dir: Path, name: str, splits: dict[str, Any], *, shape: Any, classes: int = 10
) -> Path:
    """Prepares images and labels by split in a folder; returns the path of the set."""
    features = {
        "image": tfds.features.Image(shape=shape),
        "label": tfds.features.ClassLabel(num_classes=classes),
        "name": tfds.features.Text(),
    }
    examples = {
        part: [
            {"image": png(image), "label": int(label), "name": f"number {number}"}
            for number, (image, label) in enumerate(zip(images, labels, strict=True))
        ]
        for part, (images, labels) in splits.items()
    }
    return prepare(data_dir, name, features, examples)


def write_celeb_a(data_dir: Path) -> Path:
    """Prepares 16 and 8 pictures of noise as TFDS prepares CelebA, which has attributes and no labels."""
    features = {
        "image": tfds.features.Image(shape=(218, 178, 3)),
        "landmarks": {"nose_x": np.int64, "nose_y": np.int64},
        "attributes": {"Smiling": np.bool_, "Young": np.bool_},
    }
    draw = np.random.default_rng(0)
    examples = {
        part: [
            {
                "image": png(draw.integers(0, 256, (218, 178, 3), np.uint8)),
                "landmarks": {"nose_x": 90, "nose_y": 110 + k},
                "attributes": {"Smiling": k % 2 == 0, "Young": k % 3 == 0},
            }
            for k in range(count)
        ]
        for part, count in (("train", 16), ("test", 8))
    }
    return prepare(data_dir, "celeb_a", features, examples)


def png(image: np.ndarray) -> io.BytesIO:
    """A file with the image: to turn pixels into one, TFDS would need TensorFlow."""
    file = io.BytesIO()
    Image.fromarray(image.squeeze()).save(file, "png")
    file.seek(0)
    return file


def prepare(
    data_dir: Path,
    name: str,
    features: dict[str, Any],
    examples: dict[str, list[dict[str, Any]]],
    *,
    file_format: str = "array_record",
    shards: int | None = None,
) -> Path:
    """Prepares the examples of each split as TFDS does; returns the path of the set."""
    with skip_registration():

        class Prepared(tfds.core.GeneratorBasedBuilder):
            """Named and shaped as a stock builder, without what that downloads."""

            VERSION = tfds.core.Version("3.0.1")

            def _info(self):
                return tfds.core.DatasetInfo(
                    builder=self,
                    features=tfds.features.FeaturesDict(features),
                    disable_shuffling=True,
                )

            def _split_generators(self, dl_manager):
                return {part: self._generate_examples(rows) for part, rows in examples.items()}

            def _generate_examples(self, rows):
                yield from enumerate(rows)

    Prepared.name = name
    is_tfrecord = file_format == "tfrecord"
    builder = Prepared(
        data_dir=data_dir, file_format="array_record" if is_tfrecord else file_format
    )
    builder.download_and_prepare(download_config=tfds.download.DownloadConfig(num_shards=shards))
    path = data_dir / name / "3.0.1"
    if is_tfrecord:
        convert_to_tfrecord(path)
    return path


def convert_to_tfrecord(path: Path) -> None:
    """Rewrites a set in TFDS's default format, which TFDS itself writes only with TensorFlow."""
    from array_record.python.array_record_data_source import ArrayRecordDataSource
    from tensorboardX.record_writer import RecordWriter

    for file in sorted(path.glob("*.array_record-*")):
        writer = RecordWriter(str(path / file.name.replace("array_record", "tfrecord")))
        for record in ArrayRecordDataSource([file]):
            writer.write(record)
        writer.close()
        file.unlink()
    info = path / "dataset_info.json"
    info.write_text(info.read_text().replace("array_record", "tfrecord"))


def write_german_credit(folder: Path) -> None:
    """Writes 40 invented loans as the package scorecardpy in a folder; importing the package fails."""
    data = folder / "scorecardpy" / "data"
    data.mkdir(parents=True)
    (data.parent / "__init__.py").write_text("raise ImportError('jaxdist only reads a file of it')")
    purposes, foreign = ("car", '"radio, tv"', "other"), ("yes", "no")
    loans = [
        f"{6 + k},{purposes[k % 3]},{foreign[k % 2]},{'good' if k % 4 else 'bad'}"
        for k in range(40)
    ]
    head = "duration,purpose,foreign_worker,creditability"
    (data / "germancredit.csv").write_text("\n".join([head, *loans]) + "\n")


def write_loans(file: Path) -> None:
    """Writes a table of 100 invented loans."""
    rows = [f"{20 + k % 50},{'yes' if k % 3 else 'no'}" for k in range(100)]
    file.write_text("\n".join(["age,defaulted", *rows]))


def write_sounds(folder: Path, *, count: int = 24, rate: int = 8000) -> list[str]:
    """Writes recordings in which each letter is a tone, with a text beside each; returns the texts."""
    folder.mkdir(parents=True)
    draw, texts = np.random.default_rng(0), []
    for i in range(count):
        texts.append("".join(draw.choice([*"abcd"], 2 + i % 5)))
        (folder / f"{i:03}.txt").write_text(texts[-1])
        with wave.open(str(folder / f"{i:03}.wav"), "wb") as file:
            file.setparams((1, 2, rate, 0, "NONE", "none"))
            file.writeframes(melody(texts[-1], rate).tobytes())
    return texts


def melody(text: str, rate: int) -> np.ndarray:
    """A tone of 0.16 s for each letter, higher for later ones, with silence between them: int16."""
    time = np.arange(rate * 4 // 25) / rate
    silence = np.zeros(rate // 25, np.int16)
    tones = [
        np.int16(9000 * np.sin(2 * np.pi * 300 * (ord(x) - ord("a") + 2) * time)) for x in text
    ]
    return np.concatenate([part for tone in tones for part in (silence, tone)])


def write_speech(data_dir: Path) -> list[str]:
    """Prepares the recordings of `write_sounds` as TFDS prepares LibriSpeech; returns their texts."""
    draw = np.random.default_rng(0)
    texts = ["".join(draw.choice([*"abcd"], 4)) for _ in range(20)]
    with skip_registration():

        class Speech(tfds.core.GeneratorBasedBuilder):
            """Named as a stock builder, with samples in place of a file that TensorFlow would decode."""

            name = "librispeech"
            VERSION = tfds.core.Version("2.1.2")

            def _info(self):
                features = {
                    "speech": tfds.features.Tensor(shape=(None,), dtype=np.int16),
                    "text": tfds.features.Text(),
                    "speaker_id": np.int64,
                }
                return tfds.core.DatasetInfo(
                    builder=self, features=tfds.features.FeaturesDict(features)
                )

            def _split_generators(self, dl_manager):
                return {"train_clean100": self._generate_examples()}

            def _generate_examples(self):
                for i, text in enumerate(texts):
                    sound = melody(text, 16000)
                    yield i, {"speech": sound, "text": text.upper(), "speaker_id": i % 2}

    Speech(data_dir=data_dir, file_format="array_record").download_and_prepare()
    return texts


def write_translations(file: Path) -> None:
    """Writes a table of 18 short texts in English, German and French, as nobody would translate them."""
    verbs, things = (
        ("Save", "Delete", "Show"),
        ("files", "users", "pages", "rooms", "lists", "notes"),
    )
    rows = [
        (f"{verb} %s {thing}", f"{thing.title()} %s {verb.lower()}en", f"{verb}r les {thing} %s")
        for verb in verbs
        for thing in things
    ]
    file.write_text("\n".join("\t".join(row) for row in [("en", "de", "fr"), *rows]), "utf-8")


def write_texts(data_dir: Path, name: str, features: Any, splits: dict[str, list[Any]]) -> None:
    """Prepares examples of texts by split in a folder."""
    with skip_registration():

        class Texts(tfds.core.GeneratorBasedBuilder):
            """Named and shaped as a stock builder, without what that downloads."""

            VERSION = tfds.core.Version("1.0.0")

            def _info(self):
                return tfds.core.DatasetInfo(
                    builder=self,
                    features=tfds.features.FeaturesDict(features),
                    disable_shuffling=True,
                )

            def _split_generators(self, dl_manager):
                return {part: enumerate(examples) for part, examples in splits.items()}

            def _generate_examples(self):
                raise NotImplementedError

    Texts.name = name
    Texts(data_dir=data_dir, file_format="array_record").download_and_prepare()


def write_reviews(data_dir: Path) -> None:
    """Prepares 40 and 8 invented reviews as TFDS prepares those of IMDB."""
    features = {
        "label": tfds.features.ClassLabel(names=["neg", "pos"]),
        "text": tfds.features.Text(),
    }
    examples = [{"label": i % 2, "text": f"{('Bad', 'Good')[i % 2]} film {i}"} for i in range(48)]
    write_texts(data_dir, "imdb_reviews", features, {"train": examples[:40], "test": examples[40:]})
