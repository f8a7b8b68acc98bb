"""The length of MP3 files, which libsndfile guesses from the first frame if no header states it."""

from mmap import mmap
from typing import NamedTuple

Bytes = bytes | mmap
RATES = (44100, 48000, 32000)
# Bitrates in kbit/s by their index in a frame header, for MPEG-1 and for later versions.
VERSION_1 = (0, 32, 40, 48, 56, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320)
LATER = (0, 8, 16, 24, 32, 40, 48, 56, 64, 80, 96, 112, 128, 144, 160)


class Frame(NamedTuple):
    """The size of an MP3 frame in bytes, and the offset at which it may have a Xing or Info tag."""

    size: int
    mark: int


def with_length(content: Bytes) -> Bytes | None:
    """Prepends a header with the number of frames to an MP3 file; None if it is cut within a frame.

    If the file has that header already, only its beginning is read, and it is returned unchanged.
    """
    start = 0
    if content[:3] == b"ID3":  # tags, whose size has seven bits in a byte
        start = 10 + sum(x << 7 * i for i, x in enumerate(reversed(content[6:10])))
    frame = _frame(content[start : start + 4])
    if frame is None:
        return content
    mark = start + frame.mark
    if content[mark : mark + 4] in (b"Xing", b"Info") and any(content[mark + 8 : mark + 12]):
        return content
    count, place, next_frame = 0, start, frame
    while next_frame:
        count, place = count + 1, place + next_frame.size
        next_frame = _frame(content[place : place + 4])
    if place > len(content):
        return None
    header = bytearray(content[start : start + 4])
    header[2] = 0xE0 | header[2] & 0x0F  # The largest bitrate makes room for the header.
    made = _frame(header) or frame
    number = b"Xing" + (1).to_bytes(4) + count.to_bytes(4)
    first = (bytes(header).ljust(made.mark, b"\0") + number).ljust(made.size, b"\0")
    return content[:start] + first + content[start:]


def _frame(header: bytes | bytearray) -> Frame | None:
    """Parses the four bytes at the beginning of a frame; None if they are not a frame header."""
    if len(header) < 4 or header[0] != 0xFF or header[1] & 0xE6 != 0xE2:
        return None
    version, bits, rate = header[1] >> 3 & 3, header[2] >> 4, header[2] >> 2 & 3
    if version == 1 or bits in (0, 15) or rate == 3:
        return None
    mono, padding = header[3] >> 6 == 3, header[2] >> 1 & 1
    if version == 3:
        return Frame(144_000 * VERSION_1[bits] // RATES[rate] + padding, 21 if mono else 36)
    later = RATES[rate] >> (1 if version else 2)
    return Frame(72_000 * LATER[bits] // later + padding, 13 if mono else 21)
