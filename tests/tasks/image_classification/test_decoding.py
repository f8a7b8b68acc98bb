"""Pictures of any format, mode and size become the same squares."""

import io

import numpy as np
import pytest
from PIL import Image

from jaxdist.tasks.image_classification import decoding

# 48 x 32 pixels: darker to the left, and black in the upper right corner.
GREY = np.broadcast_to(np.arange(20, 212, 4, dtype=np.uint8), (32, 48)).copy()
GREY[:8, 36:] = 0


def whole(width, height):
    return 0, 0, width, height


def saved(image, kind, **options):
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def decoded(image, kind, **options):
    return decoding.square(saved(image, kind, **options), whole, side=16).astype(int)


def rotated(orientation):
    exif = Image.Exif()
    exif[0x0112] = orientation
    return exif


FULL = Image.fromarray(GREY)
PLAIN = decoded(FULL, "png")
DEEP = GREY.astype(np.uint16)
SAME = {
    "colour": lambda: decoded(FULL.convert("RGB"), "png"),
    "cmyk": lambda: decoded(FULL.convert("RGB").convert("CMYK"), "jpeg", quality=98),
    "palette": lambda: decoded(FULL.quantize(64), "gif"),
    "alpha": lambda: decoded(FULL.convert("RGBA"), "webp", lossless=True),
    "16 bits": lambda: decoded(Image.fromarray(DEEP * 257), "png"),
    "16 bits of a portable map": lambda: decoded(Image.fromarray(DEEP * 257), "ppm"),
    "32 bits": lambda: decoded(Image.fromarray(GREY.astype(np.int32) * (2**23 + 2**15)), "tiff"),
    "0 to 1": lambda: decoded(Image.fromarray(GREY.astype(np.float32) / 255), "tiff"),
    "turned": lambda: decoded(FULL.transpose(Image.Transpose.ROTATE_90), "png", exif=rotated(6)),
    "turned tiff": lambda: decoded(
        FULL.transpose(Image.Transpose.ROTATE_90), "tiff", exif=rotated(6)
    ),
    "animation": lambda: decoded(
        FULL, "gif", save_all=True, append_images=[Image.new("L", FULL.size, 255)]
    ),
}


@pytest.mark.parametrize("name", SAME)
def test_an_image_is_the_same_however_it_was_saved(name):
    np.testing.assert_allclose(SAME[name](), PLAIN, atol=6)


@pytest.mark.parametrize(("kind", "dtype"), [("png", np.uint16), ("tiff", np.int32)])
def test_of_two_grey_images_the_brighter_one_stays_brighter(kind, dtype):
    """Whatever the brightest pixel of each is: a quarter of white, and a little more."""
    white = np.iinfo(dtype).max
    made = []
    for grey in (white // 8, white // 4 + 2, white // 2, white):
        scene = np.full((32, 48), grey, dtype)
        scene[0, 0] = grey - 1
        made.append(decoded(Image.fromarray(scene), kind).max())
    assert made == sorted(made)
    assert made[2:] == [pytest.approx(128, abs=1), 255]


def test_grey_that_is_far_from_white_is_reported():
    """Cameras store 12 bits in 16: a scale for such a picture alone would not fit the others."""
    with pytest.warns(
        UserWarning, match="white is 65535: .* multiply .* 16 if the brightest pixel has 4095"
    ):
        made = decoded(Image.fromarray(DEEP * 16), "png")
    np.testing.assert_allclose(made, PLAIN / 16, atol=1)
    with pytest.raises(decoding.Unreadable, match="reach 208: expected 0 to 1; divide"):
        decoded(Image.fromarray(GREY.astype(np.float32)), "tiff")


def test_transparent_pixels_are_white():
    image = FULL.convert("RGBA")
    image.putalpha(Image.fromarray(np.uint8(GREY > 0) * 255))
    made = decoded(image, "png")
    assert (made[:3, 13:] == 255).all()
    np.testing.assert_allclose(made[6:], PLAIN[6:], atol=1)
    palette = FULL.quantize(64)
    black = palette.getpixel((47, 0))
    assert (decoded(palette, "png", transparency=black)[:3, 13:] == 255).all()


def test_a_large_photograph_is_reduced_before_it_is_cut():
    large = FULL.resize((1920, 1280), Image.Resampling.BICUBIC)
    np.testing.assert_allclose(decoded(large, "jpeg", quality=95), PLAIN, atol=8)


def test_the_reason_is_given_for_a_non_image_file(tmp_path):
    def reason(picture):
        with pytest.raises(decoding.Unreadable) as error:
            decoding.square(picture, whole, side=16)
        return str(error.value)

    assert reason(b"") == "it is empty"
    assert reason(b"<html>404</html>") == "Pillow does not recognize its format"
    photograph = FULL.resize((480, 320))
    assert "truncated" in reason(saved(photograph, "jpeg")[:-500])
    assert reason(saved(photograph, "png")[:-500])
    assert reason(tmp_path / "none.png") == "No such file or directory"


def test_an_image_is_known_by_its_name_or_its_first_bytes(tmp_path):
    for name, picture in {"a.JPG": True, "b.txt": False, "c.jpg_large": True, "d": True}.items():
        file = tmp_path / name
        file.write_bytes(saved(FULL, "jpeg") if picture else b"a note")
        assert decoding.is_image(str(file)) == picture
