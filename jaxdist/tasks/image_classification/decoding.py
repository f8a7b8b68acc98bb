"""Decodes images as cameras, scanners and programs save them, into squares of 8-bit RGB."""

import contextlib
import io
import re
from collections.abc import Callable
from pathlib import Path

import numpy as np
from PIL import ExifTags, Image, ImageOps, UnidentifiedImageError

from jaxdist import limits
from jaxdist.errors import Refused
from jaxdist.utils.result_warnings import warn

Box = tuple[float, float, float, float]
BITS_PER_SAMPLE = 258  # a tag of TIFF
OVERSHOOT = 1.1  # Resizing leaves values up to this far above 1 at edges.
DIM = 16  # An image whose brightest pixel is this many times below white has few shades of gray.

NAMES = re.compile(
    r"\.(avif|bmp|gif|hei[cf]|jfif|jp2|jpe?g?|p[bgnp]m|png|psd|tga|tiff?|webp)$", re.IGNORECASE
)
# The formats that a file may have despite another suffix, since some browsers save images that way.
FORMATS = ("BMP", "GIF", "JPEG", "PNG", "TIFF", "WEBP")


class Unreadable(Exception):
    """An image that cannot be decoded; the message is the reason."""


def square(
    picture: bytes | Path,
    box: Callable[[int, int], Box],
    *,
    side: int,
    size: tuple[int, int] | None = None,
) -> np.ndarray:
    """Crops an image and resizes the crop to uint8 [side, side, 3].

    The image is rotated according to its EXIF data, and is white where it is transparent. Of an animation the
    first frame is taken. For gray with more than 8 bits, white is the largest value of the dtype, and 1 for
    floats; a warning says if an image stays far below it. A large JPEG is decoded at a reduced size, with at
    least twice as many pixels on each side as the result.

    Args:
      picture: a file, or its bytes.
      box: a function of width and height that returns what to cut out: left, upper, right and lower border.
      side: the side of the result in pixels.
      size: the width and height that the image had when it was annotated. If these are the sides of the
        stored image, and not those of the rotated one, it is not rotated.

    Raises:
      Unreadable: it is not an image, or it is damaged.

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
    """Decodes the first frame, upright. A JPEG may be downscaled, but keeps `least` pixels per side."""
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
    with contextlib.suppress(Exception):  # An image is usable without its EXIF data.
        if size is None or not _is_marked_as_stored(image, size):
            ImageOps.exif_transpose(image, in_place=True)
    return image


def _is_marked_as_stored(image: Image.Image, size: tuple[int, int]) -> bool:
    """Whether an image that EXIF would rotate was annotated in its stored orientation."""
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
            warn(
                f"a grayscale image is nearly black, because white is {white}: if all images are like this, "
                f"multiply them by the same number, {DIM} if the brightest pixel has "
                f"{white // DIM or white / DIM}",
                stacklevel=2,
            )
        return Image.fromarray(np.uint8(np.clip(pixels * (255 / white) + 0.5, 0, 255)))
    if image.mode in ("1", "P", "PA") or "transparency" in image.info:
        return image.convert("RGBA" if image.has_transparency_data else "RGB")
    return image


def measure_deep_gray(picture: Path) -> float | None:
    """The brightest pixel of an image as a share of white; None unless it is gray with more than 8 bits.

    Raises:
      Unreadable: `square` would raise it.
    """
    image = _loaded(picture, 1, None)
    if image.mode != "F" and not image.mode.startswith("I"):
        return None
    share = float(np.nan_to_num(np.asarray(image, np.float32), posinf=0).max()) / _white(image)
    if share > OVERSHOOT:
        _interpolable(image)
    return share


def _white(image: Image.Image) -> int:
    """The white level of a grayscale image: the maximum of its pixel type, not of its pixels.

    Scaling each image by itself would make those with one bright pixel darker than the others.
    """
    if image.mode == "F":
        return 1
    if image.mode != "I" or image.format == "PPM":  # which Pillow scales to 16 bits
        return 2**16 - 1
    tags = getattr(image, "tag_v2", {})
    return 2 ** (tags.get(BITS_PER_SAMPLE, (32,))[0] - 1) - 1


def resize_whole(picture: Path, *, height: int, width: int, channels: int) -> np.ndarray:
    """Decodes an image as `square` does, but all of it, to uint8 [height, width, channels].

    With two or four channels, the last one is the opacity.
    """
    image = _interpolable(_loaded(picture, 2 * max(height, width), None))
    image = image.resize((width, height), Image.Resampling.BILINEAR)
    mode = ("L", "LA", "RGB", "RGBA")[channels - 1]
    if image.has_transparency_data and not mode.endswith("A"):
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return np.atleast_3d(np.asarray(image.convert(mode)))


def lacks_decoder(path: str) -> bool:
    """Whether a file is named like an iPhone photo, and no package that decodes it is registered."""
    heic = path.lower().endswith((".heic", ".heif"))
    return heic and ".heic" not in Image.registered_extensions()


def is_image(path: str) -> bool:
    """Whether a file has the name of an image, or begins as one."""
    if NAMES.search(path):
        return True
    try:
        with Image.open(path, formats=FORMATS):
            return True
    except OSError:
        return False
