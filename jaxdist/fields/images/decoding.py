"""Decodes images as cameras, scanners and programs save them, into squares of 8-bit RGB."""

import contextlib
import io
import re
import warnings
from collections.abc import Callable
from pathlib import Path

import numpy as np
from PIL import ExifTags, Image, ImageOps, UnidentifiedImageError

from jaxdist import limits
from jaxdist.errors import Refused

Box = tuple[float, float, float, float]
BITS_PER_SAMPLE = 258  # a tag of TIFF
OVERSHOOT = 1.1  # above 1, that resizing leaves at edges
DIM = 16  # a picture whose brightest pixel is so far below white has few shades of grey

NAMES = re.compile(
    r"\.(avif|bmp|gif|hei[cf]|jfif|jp2|jpe?g?|p[bgnp]m|png|psd|tga|tiff?|webp)$", re.IGNORECASE
)
# What a file may be whose name ends in another way, as some browsers save images.
FORMATS = ("BMP", "GIF", "JPEG", "PNG", "TIFF", "WEBP")


class Unreadable(Exception):
    """A picture that cannot be decoded; the message is the reason."""


def square(
    picture: bytes | Path,
    box: Callable[[int, int], Box],
    *,
    side: int,
    size: tuple[int, int] | None = None,
) -> np.ndarray:
    """Cuts a part out of a picture and resizes it: uint8 [side, side, 3].

    The picture is turned as its EXIF data say, and white where it is transparent. Of an animation it is the
    first one. Of grey with more than 8 bits, white is the largest number of its type, and 1 for floats: a
    warning says if a picture stays far below it. A JPEG is decoded with fewer pixels if it has many, but on
    each side with at least twice as many as the result.

    Args:
      picture: a file, or its bytes.
      box: a function of width and height that returns what to cut out: left, upper, right and lower border.
      side: of the result in pixels.
      size: width and height that the picture had when somebody marked things in it. If these are the sides
        of the picture as it is stored, and not of the one that is turned, it is not turned.

    Raises:
      Unreadable: it is no picture, or damaged.

    Example:
      >>> file = io.BytesIO()
      >>> Image.new("RGB", (40, 30), "red").save(file, "png")
      >>> red = square(file.getvalue(), lambda width, height: (0, 0, width, height), side=4)
      >>> red.shape, red[0, 0].tolist()
      ((4, 4, 3), [255, 0, 0])
    """
    image = _interpolable(_loaded(picture, 2 * side, size))
    cut = image.resize((side, side), Image.Resampling.BILINEAR, box=box(*image.size))
    if cut.has_transparency_data:
        cut = Image.alpha_composite(Image.new("RGBA", cut.size, "white"), cut.convert("RGBA"))
    return np.asarray(cut if cut.mode == "RGB" else cut.convert("RGB"))


def _loaded(picture: bytes | Path, least: int, size: tuple[int, int] | None) -> Image.Image:
    """The first image of a file, upright; a JPEG reduced to no less than so many pixels on each side."""
    try:
        data = (
            picture
            if isinstance(picture, bytes)
            else limits.file_bytes(picture, limits.IMAGE_BYTES)
        )
    except Refused as error:
        raise Unreadable(str(error).replace(str(picture), "it")) from error
    except OSError as error:
        raise Unreadable(error.strerror) from error
    try:
        image = Image.open(io.BytesIO(data))
        image.draft(None, (least, least))
        image.load()
    except UnidentifiedImageError as error:
        raise Unreadable(
            "Pillow does not recognize its format" if data else "it is empty"
        ) from error
    except Exception as error:  # the decoders of Pillow raise a dozen types for damaged files
        raise Unreadable(str(error) or type(error).__name__) from error
    with contextlib.suppress(Exception):  # a picture is of use without its EXIF data
        if size is None or not _is_marked_as_stored(image, size):
            ImageOps.exif_transpose(image, in_place=True)
    return image


def _is_marked_as_stored(image: Image.Image, size: tuple[int, int]) -> bool:
    """Whether a picture that lies on its side had the same sides when things were marked in it."""
    lies = image.getexif().get(ExifTags.Base.Orientation, 1) >= 5
    return lies and (size[0] - size[1]) * (image.width - image.height) > 0


def _interpolable(image: Image.Image) -> Image.Image:
    """The image in a mode whose pixels can be averaged: no palette, and at most 8 bits."""
    if image.mode == "F" or image.mode.startswith("I"):
        pixels = np.nan_to_num(np.asarray(image, np.float32), posinf=0, neginf=0)
        white, brightest = _white(image), float(pixels.max())
        if brightest > white * OVERSHOOT:
            raise Unreadable(
                f"its floats reach {brightest:g}: expected 0 to 1; divide those of all images by the same "
                "number"
            )
        if 0 < brightest * DIM <= white:
            warnings.warn(
                f"a grayscale image is nearly black, because white is {white}: if all images are like this, "
                f"multiply them by the same number, {DIM} if the brightest pixel has "
                f"{white // DIM or white / DIM}",
                stacklevel=2,
            )
        return Image.fromarray(np.uint8(np.clip(pixels * (255 / white) + 0.5, 0, 255)))
    if image.mode in ("1", "P", "PA") or "transparency" in image.info:
        return image.convert("RGBA" if image.has_transparency_data else "RGB")
    return image


def _white(image: Image.Image) -> int:
    """The brightest grey that the type of the pixels can hold, whatever this picture has.

    A scale of its own for each picture would make those with one bright pixel darker than the others.
    """
    if image.mode == "F":
        return 1
    if image.mode != "I" or image.format == "PPM":  # which Pillow scales to 16 bits
        return 2**16 - 1
    tags = getattr(image, "tag_v2", {})
    return 2 ** (tags.get(BITS_PER_SAMPLE, (32,))[0] - 1) - 1


def lacks_decoder(path: str) -> bool:
    """Whether a file has the name of a picture of an iPhone, and no package that decodes it is registered."""
    heic = path.lower().endswith((".heic", ".heif"))
    return heic and ".heic" not in Image.registered_extensions()


def is_picture(path: str) -> bool:
    """Whether a file has the name of a picture, or begins as one."""
    if NAMES.search(path):
        return True
    try:
        with Image.open(path, formats=FORMATS):
            return True
    except OSError:
        return False
