"""Text files as people save them: byte-order marks, UTF-16 and the line ends of other systems."""

import codecs

from jaxdist.errors import Refused

# The UTF-32 marks come first, because one of them begins with a UTF-16 mark.
MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


def as_utf8(content: bytes) -> bytes:
    """The same text in UTF-8, without a byte-order mark and with the line ends of Unix.

    Bytes without a byte-order mark stay as they are, because they may be in any code page.

    >>> as_utf8("é\\r\\n".encode("utf-16"))
    b'\\xc3\\xa9\\n'
    """
    if encoding := marked_encoding(content):
        mark = next((mark for mark in MARKS if content.startswith(mark)), b"")
        content = content[len(mark) :].decode(encoding, "replace").encode()
    return content.replace(b"\r\n", b"\n").replace(b"\r", b"\n")


def as_text(content: bytes, name: str) -> str:
    """The text of a file in UTF-8 or with a byte-order mark.

    Raises:
      Refused: the bytes are of another encoding; the message names the line.
    """
    content = as_utf8(content)
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise Refused(
            f"{name} is not in UTF-8: line {line} holds the byte {content[error.start]:#x}; save it as UTF-8"
        ) from error


def marked_encoding(start: bytes) -> str:
    """The encoding that a byte-order mark or the zeros of UTF-16 reveal; otherwise empty.

    >>> marked_encoding("é".encode("utf-8-sig")), marked_encoding(b"a\\0b\\0"), marked_encoding(b"plain")
    ('utf-8', 'utf-16-le', '')
    """
    mark = next((mark for mark in MARKS if start.startswith(mark)), b"")
    return MARKS.get(mark) or _unmarked_utf16(start)


def _unmarked_utf16(content: bytes) -> str:
    """Detects UTF-16 without a byte-order mark by its alternating zero bytes; otherwise empty."""
    start = content[:1000]
    for encoding, zeros in (("utf-16-le", start[1::2]), ("utf-16-be", start[::2])):
        if len(start) > 3 and not any(zeros):
            return encoding
    return ""
