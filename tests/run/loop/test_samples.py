"""Samples become files by their type: texts, pictures and sounds; anything else is refused by name."""

import dataclasses
import io
import wave

import jax.numpy as jnp
import numpy as np
import pytest
import runs
from PIL import Image

import jaxdist as jd
from jaxdist import errors
from jaxdist.run.config.config_file import read
from jaxdist.run.loop import samples


def made(value):
    (name, data), *others = samples.encode_sample("x", value)
    assert not others
    return name, data


@pytest.mark.parametrize("shape", [(3, 5), (3, 5, 1), (3, 5, 3), (3, 5, 4)])
def test_an_image_comes_back_as_it_was(shape):
    pixels = np.random.default_rng(0).integers(0, 256, shape).astype(np.uint8)
    for given in (pixels, jnp.asarray(pixels), pixels / np.float32(255)):
        name, data = made(given)
        assert name == "x.png"
        seen = np.asarray(Image.open(io.BytesIO(data)))
        np.testing.assert_array_equal(seen, pixels.squeeze(2) if shape[2:] == (1,) else pixels)


def test_pixels_out_of_range_are_clipped():
    pixels = jnp.array([[-1.0, 0.0, 1.0, 7.0]], jnp.bfloat16)
    assert np.asarray(Image.open(io.BytesIO(made(pixels)[1]))).tolist() == [[0, 0, 255, 255]]


@pytest.mark.parametrize("channels", [1, 2])
def test_a_recording_comes_back_as_it_was(channels):
    ints = np.random.default_rng(0).integers(-32767, 32768, (9, channels)).astype(np.int16)
    given = ints[:, 0] if channels == 1 else ints
    for sound in (given, jnp.asarray(given / np.float32(32767))):
        name, data = made((sound, 16000))
        assert name == "x.wav"
        with wave.open(io.BytesIO(data)) as file:
            assert (file.getframerate(), file.getnchannels()) == (16000, channels)
            seen = np.frombuffer(file.readframes(9), "<i2").reshape(9, channels)
        np.testing.assert_array_equal(seen, ints)


def test_a_text_that_is_no_unicode_is_saved(tmp_path):
    samples.write_samples({"x": "a\udcffb"}, tmp_path)
    assert (tmp_path / "x.txt").read_text("utf-8") == "a?b"


@pytest.mark.medium
@pytest.mark.parametrize("fault", ["type", "file"])
def test_samples_that_cannot_be_saved_fail_no_run_that_is_complete(tmp_path, fault):
    made = read(runs.small(tmp_path), keywords={"steps": 2}).experiment
    folder, messages = tmp_path / "run", []

    def make(params, key):
        if fault == "file":
            (folder / "samples").write_text("in the way")
        return {"x": 3.0 if fault == "type" else "text"}

    experiment = dataclasses.replace(made, task=made.task._replace(samples=make))
    for _ in range(2):
        assert jd.train(experiment, folder, log=messages.append).finished
    assert len([line for line in messages if "the samples were not saved: " in line]) == 2


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ([1], "returned a list"),
        ({"a/b": "text"}, "'a/b'"),
        ({".hidden": "text"}, "'.hidden'"),
        ({"": "text"}, "''"),
        ({"x": np.zeros(3)}, "float64[3]"),
        ({"x": np.zeros((3, 3, 2))}, "float64[3, 3, 2]"),
        ({"x": np.zeros((3, 3), np.int32)}, "int32[3, 3]"),
        ({"x": 3.0}, "float64[]"),
        ({"x": (np.zeros(3), 0.5)}, "its sample rate"),
        ({"x": (np.zeros((3, 2, 2)), 8000)}, "expected audio"),
        ({"x": (np.zeros(3), 0)}, "expected audio"),
        ({"x": (np.zeros(3), 2**31)}, "expected audio"),
        ({"x": (np.zeros((3, 0)), 8000)}, "expected audio"),
        ({"x": np.zeros((0, 3))}, "float64[0, 3]"),
    ],
)
def test_an_invalid_sample_is_rejected_and_nothing_is_written(tmp_path, given, message):
    folder = tmp_path / "samples"
    with pytest.raises(errors.Refused) as raised:
        samples.write_samples(
            {"first": "text", **given} if isinstance(given, dict) else given, folder
        )
    assert message in str(raised.value)
    assert not folder.exists()
