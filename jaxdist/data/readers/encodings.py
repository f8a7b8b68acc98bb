"""Decodes text in any encoding. A code page is never guessed without evidence."""

import re

from jaxdist.errors import Refused
from jaxdist.storage import text_files

# The code pages of Western, Central and Northern Europe, and Turkey. They agree on most German letters, for
# example.
EUROPEAN = ("cp1252", "cp1250", "cp1254", "cp1257")
ASCII = {*map(chr, range(128))}
HIGH = re.compile(rb"[\x80-\xff]+")
SIGNS = "€\u00a0°§µ"
IN_WORD = re.compile(rb"[A-Za-z][\x80\xa0]|(?<!\d)[\x80\xa0][A-Za-z]")


def as_utf8(content: bytes, name: str, encoding: str | None = None) -> bytes:
    """The text in UTF-8, with the line ends of Unix and no byte-order mark.

    Without a byte-order mark or an `encoding`, the text must be UTF-8, or decode equally in all European code
    pages.

    Args:
      content: the bytes of the file.
      name: the name of the file, for messages.
      encoding: its name in Python. None detects it.

    Raises:
      Refused: the encoding is unknown or wrong, or several are possible.

    >>> as_utf8("Köln;5\\r\\n".encode("cp1252"), "towns.csv").decode()
    'Köln;5\\n'
    >>> as_utf8("Genève;5".encode("cp1252"), "towns.csv")
    Traceback (most recent call last):
    jaxdist.Refused: towns.csv, line 1 is not in UTF-8: save it as UTF-8, or name its code page, ...
    """
    if encoding is not None and not content.startswith(tuple(text_files.MARKS)):
        try:
            return text_files.as_utf8(content.decode(encoding).encode())
        except LookupError, UnicodeError:
            raise Refused(
                f"{name} is not in the encoding {encoding!r}; write encoding='utf-8'"
            ) from None
    content = text_files.as_utf8(content)
    try:
        content.decode()
    except UnicodeDecodeError as error:
        shown = content.decode("utf-8", "replace")
        number = content.count(b"\n", 0, error.start) + 1
        # The rest of the file is UTF-8.
        if sum(x not in ASCII for x in shown) >= 2 * shown.count("\ufffd"):
            place = shown.index("\ufffd")
            near = " ".join(shown[max(0, place - 12) : place + 12].split())
            raise Refused(
                f"{name}, line {number} holds a damaged character, {near!r}; type it again"
            ) from None
        if (text := _european(content)) is not None:
            return text.encode()
        raise make_refusal(name, number) from None
    return content


def make_refusal(name: str, line: int) -> Refused:
    """The error for a text in an unknown code page."""
    return Refused(
        f"{name}, line {line} is not in UTF-8: save it as UTF-8, or name its code page, such as "
        "encoding='cp1252' for Windows in Western Europe and the Americas"
    )


def _european(content: bytes) -> str | None:
    """Decodes the text if all European code pages agree on it, and returns None otherwise."""
    high = bytes({byte for byte in content if byte > 0x7F})
    text, *others = {high.decode(encoding, "replace") for encoding in EUROPEAN}
    # The bytes of the euro sign and the no-break space are letters in DOS and on old Macs, whose other
    # letters have lower codes.
    if (
        others
        or _has_words(content)
        or min(high.replace(b"\x80", b"") or b"\xff") < 0xA0
        or IN_WORD.search(content)
    ):
        return None
    return content.decode("cp1252") if all(x.isalpha() or x in SIGNS for x in text) else None


def _has_words(content: bytes) -> bool:
    """Whether most non-ASCII bytes are next to other non-ASCII bytes, as in Greek and Chinese."""
    runs = [*map(len, HIGH.findall(content))]
    return sum(length for length in runs if length > 1) > sum(runs) / 2
