"""Encodes TensorBoard's events: protocol buffers of the type `Event`, each in a TFRecord.

tensorboardX could do that, but importing it takes seconds, because it imports PyTorch and boto3.
"""

import functools
import math
import struct
import time
from collections.abc import Mapping

import google_crc32c

# The wire types of protocol buffers, and the numbers of the fields of each message.
VARINT, FIXED64, BYTES, FIXED32 = 0, 1, 2, 5
EVENT_TIME, EVENT_STEP, EVENT_VERSION, EVENT_SUMMARY, EVENT_SESSION = 1, 2, 3, 5, 7
SUMMARY_VALUE = 1
VALUE_TAG, VALUE_NUMBER = 1, 2
SESSION_STATUS = 1
STARTED = 1
CHECKSUM_OFFSET = 0xA282EAD8


def encode_header() -> bytes:
    """The first record of a file."""
    return _encode_event(0, _encode_field(EVENT_VERSION, BYTES, b"brain.Event:2"))


def encode_start(step: int) -> bytes:
    """The record at which TensorBoard discards what earlier files have for this step and later ones."""
    status = _encode_field(SESSION_STATUS, VARINT, _encode_integer(STARTED))
    return _encode_event(step, _encode_field(EVENT_SESSION, BYTES, status))


def encode_scalars(step: int, scalars: Mapping[str, float]) -> bytes:
    """The record with the metrics of a step, in float32."""
    values = [_begin_value(name) + _encode_float(number) for name, number in scalars.items()]
    return _encode_event(step, _encode_field(EVENT_SUMMARY, BYTES, b"".join(values)))


@functools.cache
def _begin_value(name: str) -> bytes:
    """A value of a summary, up to the four bytes of its number."""
    tag = _encode_field(VALUE_TAG, BYTES, name.encode())
    number = _encode_field(VALUE_NUMBER, FIXED32, bytes(4))
    return _encode_field(SUMMARY_VALUE, BYTES, tag + number)[:-4]


def _encode_event(step: int, content: bytes) -> bytes:
    event = _encode_field(EVENT_TIME, FIXED64, struct.pack("<d", time.time()))
    event += _encode_field(EVENT_STEP, VARINT, _encode_integer(step)) + content
    length = struct.pack("<Q", len(event))
    return length + _encode_checksum(length) + event + _encode_checksum(event)


def _encode_field(number: int, wire_type: int, content: bytes) -> bytes:
    length = _encode_integer(len(content)) if wire_type == BYTES else b""
    return _encode_integer(number << 3 | wire_type) + length + content


def _encode_integer(number: int) -> bytes:
    if number < 128:
        return bytes([number])
    return bytes([128 + number % 128]) + _encode_integer(number // 128)


def _encode_float(number: float) -> bytes:
    try:
        return struct.pack("<f", number)
    except OverflowError:
        return struct.pack("<f", math.copysign(math.inf, number))


def _encode_checksum(data: bytes) -> bytes:
    checksum = google_crc32c.value(data)
    rotated = checksum >> 15 | checksum << 17
    return struct.pack("<I", (rotated + CHECKSUM_OFFSET) & 0xFFFFFFFF)
