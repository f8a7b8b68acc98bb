"""Decodes text in any encoding. A code page is never guessed without evidence."""

import re
import unicodedata
from itertools import pairwise

from jaxdist.errors import Refused
from jaxdist.storage import text_files

# The code pages in which spreadsheets save, most common first.
CODE_PAGES = (
    *("cp1252", "cp1250", "cp1251", "cp1254", "cp1257", "gb18030", "cp932", "cp949", "cp950"),
    *("mac_roman", "cp850", "cp1253", "cp1255", "cp1256", "cp874"),
)
SHOWN = 7  # How many of them an error message shows.
# The code pages of Western, Central and Northern Europe, and Turkey. They agree on most German letters, for
# example.
EUROPEAN = ("cp1252", "cp1250", "cp1254", "cp1257")
ASCII = {*map(chr, range(128))}
HIGH = re.compile(rb"[\x80-\xff]+")
TELLING = re.compile(
    b"[%s]"
    % bytes(
        x for x in range(128, 256) if len({bytes([x]).decode(e, "replace") for e in EUROPEAN}) > 1
    )
)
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
      Refused: the encoding is unknown or wrong, or several are possible. The message shows what the text
        would be in each.

    >>> as_utf8("Köln;5\\r\\n".encode("cp1252"), "towns.csv").decode()
    'Köln;5\\n'
    >>> as_utf8("Genève;5".encode("cp1252"), "towns.csv")
    Traceback (most recent call last):
    jaxdist.Refused: towns.csv, line 1 is not in UTF-8; write encoding='cp1252' if it says 'Genève;5', ...
    """
    if encoding is not None and not content.startswith(tuple(text_files.MARKS)):
        try:
            return text_files.as_utf8(content.decode(encoding).encode())
        except (LookupError, UnicodeError):
            raise Refused(
                f"{name} is not in the encoding {encoding!r}; write encoding='utf-8'"
            ) from None
    content = text_files.as_utf8(content)
    try:
        content.decode()
    except UnicodeDecodeError as error:
        shown = content.decode("utf-8", "replace")
        # the rest of the file is UTF-8
        if sum(x not in ASCII for x in shown) >= 2 * shown.count("\ufffd"):
            place = shown.index("\ufffd")
            near = " ".join(shown[max(0, place - 12) : place + 12].split())
            number = content.count(b"\n", 0, error.start) + 1
            raise Refused(
                f"{name}, line {number} holds a damaged character, {near!r}; type it again"
            ) from None
        if (text := _european(content)) is not None:
            return text.encode()
        raise Refused(_readings(content, error.start, name)) from None
    return content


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


def _readings(content: bytes, start: int, name: str) -> str:
    """Builds the error message that shows a non-UTF-8 line decoded in the common code pages.

    It is the first line whose letters tell the European code pages apart, or else the one at `start`.
    """
    telling = TELLING.search(content, start)
    start = telling.start() if telling else start
    begin = content.rfind(b"\n", 0, start) + 1
    line = content[begin : content.find(b"\n", start) % (len(content) + 1)]
    number = content.count(b"\n", 0, start) + 1
    return f"{name}, line {number} is not in UTF-8; write {readings(line)}"


def readings(line: bytes) -> str:
    """Shows how a line that is not UTF-8 decodes in the common code pages, with the argument for each.

    >>> readings("Genève".encode("cp1252")).split(", ")[0]
    "encoding='cp1252' if it says 'Genève'"
    """
    shown: dict[str, str] = {}
    for encoding in CODE_PAGES:
        try:
            text = line.decode(encoding)
        except UnicodeDecodeError:
            continue
        place = next((i for i, letter in enumerate(text) if not letter.isascii()), 0)
        part = (
            text[max(0, place - 12) : place + 12].replace("\u00a0", " ").replace("\t", " ").strip()
        )
        if part.isprintable():
            shown.setdefault(part, encoding)
    likely = sorted(shown, key=_mojibake)
    options = [f"encoding={shown[text]!r} if it says {text!r}" for text in likely]
    return ", ".join(options[:SHOWN]) or "its encoding"


def _has_words(content: bytes) -> bool:
    """Whether most non-ASCII bytes are next to other non-ASCII bytes, as in Greek and Chinese."""
    runs = [*map(len, HIGH.findall(content))]
    return sum(length for length in runs if length > 1) > sum(runs) / 2


def _mojibake(text: str) -> int:
    """Counts the signs of mojibake in a text, which show that it was decoded with a wrong encoding.

    >>> _mojibake("GenŽve"), _mojibake("Gen鑦e"), _mojibake("Genève"), _mojibake("売り上げ")
    (1, 2, 0, 0)
    """
    odd = sum(not x.isascii() and unicodedata.category(x)[0] in "SCN" for x in text)
    for x, y in pairwise(text):
        if not (x + y).isascii() and x.isalpha() and y.isalpha():
            odd += (x.islower() and y.isupper()) or _script(x) != _script(y)
    return odd


def _script(letter: str) -> str:
    """The writing system of a letter. The three of Japanese count as one."""
    script = unicodedata.name(letter, "").split(" ")[0]
    return "CJK" if script in ("HIRAGANA", "KATAKANA") else script
