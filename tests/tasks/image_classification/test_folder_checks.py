"""A folder is rejected if a model would not see the images of a class, or any."""

import numpy as np
import pytest
from PIL import Image

import jaxdist as jd


def read_folder(folder, *, brightest=60_000, damaged=0):
    for name in ("healthy", "ill"):
        (folder / name).mkdir()
        for number in range(10):
            file = folder / name / f"{number}.png"
            gray = brightest - number - 20 * len(name)
            Image.fromarray(np.full((8, 8), gray, np.uint16)).save(file)
            if name == "ill" and number < damaged:
                file.write_bytes(file.read_bytes()[:40] + bytes([number]))
    return jd.tasks.image_folder(folder, model=jd.models.ConvNet(features=(2,)), side=8)


def test_a_class_that_cannot_be_decoded_is_rejected(tmp_path):
    with pytest.raises(jd.Refused, match="images of the class 'ill' cannot be decoded"):
        read_folder(tmp_path, damaged=10)


def test_one_damaged_image_rejects_nothing(tmp_path):
    read_folder(tmp_path, damaged=1)


def test_twelve_bits_in_files_of_sixteen_are_rejected(tmp_path):
    with pytest.raises(jd.Refused, match="nearly black .* 16 for 12 bits"):
        read_folder(tmp_path, brightest=4095)
