"""One-bit and palette images of TFDS have their colors, as in TensorFlow, and not their indices."""

import io
import pickle

import numpy as np
import pytest
import tensorflow_datasets as tfds
from PIL import Image
from stand_ins import prepared_sets

import jaxdist as jd

pytestmark = pytest.mark.medium

NAME = "tfds:drawings"
# What `tf.image.decode_image` of TensorFlow 2.22 returns for the two pixels of each image.
EXPECTED = {
    "bits": [[0], [255]],
    "bits_as_colors": [[0, 0, 0], [255, 255, 255]],
    "deep_bits": [[0], [65535]],
    "palette": [[255, 0, 0], [10, 200, 30]],
    "palette_as_gray": [[76], [123]],
    "sixteen": [[1], [156]],
    "sixteen_as_colors": [[1, 1, 1], [156, 156, 156]],
}


def encode(name):
    image = Image.new("1" if "bits" in name else "P", (2, 1))
    image.putpixel((1, 0), 1)
    if image.mode == "P":
        image.putpalette([255, 0, 0, 10, 200, 30])
    if "sixteen" in name:
        image = Image.fromarray(np.uint16([[511, 40000]]))
    file = io.BytesIO()
    image.save(file, "png")
    return file.getvalue()


@pytest.fixture
def folder(tmp_path):
    features = {
        name: tfds.features.Image(
            shape=(1, 2, len(pixels[0])), dtype=np.uint16 if "deep" in name else np.uint8
        )
        for name, pixels in EXPECTED.items()
    }
    examples = {"train": [{name: encode(name) for name in EXPECTED}]}
    return prepared_sets.prepare(tmp_path, "drawings", features, examples)


def load(folder, features=None):
    arrays = jd.data.tfds.load(NAME, "train", features=features, data_dir=folder.parents[1])
    return {name: array[0, 0].tolist() for name, array in arrays.items()}


def test_arrays_and_sources_have_the_pixels_of_tensorflow(folder):
    assert load(folder) == EXPECTED
    source = jd.data.tfds.data_source(NAME, "train", data_dir=folder.parents[1])
    example = pickle.loads(pickle.dumps(source))[0]  # as a DataLoader with workers does
    assert {name: pixels[0].tolist() for name, pixels in example.items()} == EXPECTED
