"""Reads a delimited text table, whatever its separator and whatever comes above its header."""

import csv
import io
import re
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Any, Literal, NamedTuple

import numpy as np

from jaxdist import limits
from jaxdist.data.readers.cells import Cells, as_written, from_arrow, plain
from jaxdist.data.readers.encodings import as_utf8
from jaxdist.data.readers.sheet import (
    Fit,
    Rows,
    Sheet,
    column_names,
    header_row,
    made_of,
    no_column,
)
from jaxdist.errors import Refused

SEPARATORS = ",;\t|"
FIRST = 100  # The number of lines in which the header is searched.
DECLARED = re.compile(rb"sep=(.)\n", re.IGNORECASE)  # This first line tells Excel the separator.
# A quote that is escaped by a backslash, as R, MySQL and others write it in place of a doubled quote.
ESCAPED = re.compile(rb'(?<![^,;\t|\n ])"[^"]*\\"[^",;\t|\n]')
SPACES = re.compile(rb"(?m)^ +| +$| +(?= )")
NEWLINE = b"\n"
csv.field_size_limit(2**31 - 1)  # a text may be longer than 128 kB


class Head(NamedTuple):
    """The header of a table, and the dialect in which its rows are parsed.

    Attributes:
      separator: the separator of the columns.
      names: the names of the columns; empty for one without a name.
      start: where the first row begins, in bytes.
      lines: how many lines stand before it.
      quoting: the constant of Python's `csv` that says whether quotes around a cell are removed.
    """

    separator: str
    names: list[str]
    start: int
    lines: int
    quoting: Literal[0, 3] = csv.QUOTE_MINIMAL


def read(
    content: bytes, name: str, wanted: Collection[str], *, encoding: str | None = None
) -> Sheet:
    """Reads a table that begins with the line that names all wanted columns.

    Args:
      content: the bytes of the file.
      name: the name of the file, for messages.
      wanted: names of columns that the table must have.
      encoding: see `as_utf8`.

    Raises:
      Refused: no line names the columns, a quote does not close, or a row has more cells than there are
        columns.

    >>> sheet = read(b"Loans of 2024\\n\\nage;defaulted\\n31;no\\n", "loans.csv", ["defaulted"])
    >>> {name: cells.texts for name, cells in sheet.columns.items()}, sheet.place(0)
    ({'age': ['31'], 'defaulted': ['no']}, 'loans.csv, line 4')
    """
    text, declared = _text(content, name, encoding)
    head, widest = _head(text, name, wanted, declared or SEPARATORS)
    if head is None and not declared:  # R separates columns by a space, and others by several
        text = SPACES.sub(b"", text)
        head, _ = _head(text, name, wanted, " ")
    if head is None:
        raise Refused(no_column(name, wanted, widest))
    begin = head = _with_quoting(text, head, name)

    def place(row: int) -> str:
        line, _ = next(islice(_rows(text, begin), row, None))
        return f"{name}, line {line}"

    return made_of(name, head.names, _columns(text, head, name), place, wanted)


def rows(content: bytes, name: str, fit: Fit, *, encoding: str | None, words: int) -> Rows:
    """Splits a file into rows with the separator that `fit` scores highest; see `table_files.rows`.

    >>> rows(b'a;1,5\\n\\n"b;c";2', "a.csv", lambda x: len(x.cells[-1]), encoding=None, words=1)[:3]
    ([['a', '1,5'], ['b;c', '2']], [1, 3], ';')
    """
    encoded, declared = _text(content, name, encoding)
    text = encoded.decode()
    # Of two separators that fit equally well the first wins, because it is rarer in ordinary text.
    separators = declared or "\t|,; "
    return max(
        (_split(text, x, words) for x in separators if x in text or x == separators[0]), key=fit
    )


def _text(content: bytes, name: str, encoding: str | None) -> tuple[bytes, str]:
    """Returns the UTF-8 text with escaped quotes doubled, and the separator of its `sep=` line, if any."""
    text = as_utf8(content, name, encoding)
    first = text[: limits.HEADER_BYTES.most + 1].partition(NEWLINE)[0]
    limits.check(
        limits.HEADER_BYTES, text.find(NEWLINE) % (len(text) + 1), f"the first line of {name}"
    )
    limits.check(limits.COLUMNS, 1 + max(first.count(x.encode()) for x in SEPARATORS), name)
    if b'\\"' in text and ESCAPED.search(text):
        text = re.sub(rb'\\(["\\])', lambda x: b'""' if x[1] == b'"' else x[1], text)
    declared = DECLARED.match(text)
    return text, declared[1].decode() if declared else ""


def _split(text: str, separator: str, words: int) -> Rows:
    """Splits text into nonempty rows. If a quote is never closed, every line becomes one row."""

    def numbered(**options: Any) -> list[tuple[int, list[str]]]:
        reader = csv.reader(io.StringIO(text, newline=""), delimiter=separator, **options)
        return [*_numbered(reader, 0)]

    last = text.rstrip().rpartition("\n")[2]
    if separator == " " and (words or not last.startswith('"')):
        lines = enumerate(text.split("\n"), 1)
        made = [(number, row) for number, line in lines if (row := line.split(None, words - 1))]
    else:
        # If the last row begins with a quote, a quote after a space also opens a cell.
        quoted = last.startswith('"')
        try:
            made = numbered(strict=True, skipinitialspace=quoted)
        except csv.Error:
            plainly = numbered(quoting=csv.QUOTE_NONE)
            made = [(number, [cell.strip('"') for cell in row]) for number, row in plainly]
    cells, numbers = [row for _, row in made], [number for number, _ in made]
    return Rows(cells, numbers, separator, may_name_rows=_may_name_rows(last, separator))


def _may_name_rows(row: str, separator: str) -> bool:
    """Whether a row may begin with its name, as R writes it: in quotes, or before a tab, `;` or `|`.

    Otherwise one more cell than in the header may come from a decimal comma, or from a text with a space.
    """
    return row.startswith('"') or separator in "\t;|"


def _head(
    text: bytes, name: str, wanted: Collection[str], separators: str
) -> tuple[Head | None, list[str]]:
    """Finds the header with the separator that gives most columns. Also returns the widest row seen."""
    lines_above = text[: 2 * limits.HEADER_BYTES.most if not limits.are_lifted() else None].split(
        NEWLINE, FIRST
    )
    # A last line that was cut would have too few cells.
    is_cut = len(lines_above) <= FIRST and sum(map(len, lines_above)) + len(lines_above) <= len(
        text
    )
    begin = NEWLINE.join(lines_above[: -1 if is_cut else FIRST]).decode()
    best: tuple[int, str, list[list[str]], list[int], int] | None = None
    widest: list[str] = []
    for separator in separators:
        reader = csv.reader(io.StringIO(begin, newline=""), delimiter=separator)
        rows, lines = [], []
        for row in reader:
            limits.check(limits.COLUMNS, len(row) * (separator != " "), name)
            rows.append([plain(cell) for cell in row])
            lines.append(reader.line_num)
        widest = max([widest, *rows], key=len)
        if (header := header_row(rows, wanted)) is not None:
            width = len(rows[header])
            if best is None or width > best[0]:
                best = width, separator, rows, lines, header
    if best is None:
        return None, widest
    _, separator, rows, lines, header = best
    start = 0
    for _ in range(lines[header]):
        start = text.find(b"\n", start) + 1 or len(text)
    named = _may_name_rows(text[start : start + 1].decode("latin-1"), separator)
    names = column_names(rows, header, f"{name}, line {lines[header]}", may_name_rows=named)
    return Head(separator, names, start, lines[header]), widest


def _with_quoting(text: bytes, head: Head, name: str) -> Head:
    """Turns off quote parsing if the file was written by a program that does not quote cells.

    Raises:
      Refused: a quote opens a cell and does not close it.
    """
    ends = re.escape(head.separator).encode() + rb"\n"
    spaces = b"" if head.separator == " " else b" *+"
    opens, closes = rb'(?<![^%s])"' % ends, rb'"%s(?![^%s])' % (spaces, ends)
    whole = rb'%s(?:[^"]++|"")*+%s' % (opens, closes)
    # Matches up to the first unclosed quote. Possessive quantifiers keep the time linear.
    fine = re.compile(rb'(?:[^"]++|%s|(?<=[^%s])")*+' % (whole, ends)).match(text, head.start)
    bad = fine.end() if fine else len(text)
    if bad == len(text):
        return head
    if head.separator in "\t|" and not re.compile(whole).search(text, head.start):
        return head._replace(quoting=csv.QUOTE_NONE)
    raise Refused(
        f"{name}, line {text.count(NEWLINE, 0, bad) + 1}: a quote opens and does not close; delete it, or "
        'write "" for each quote in the text'
    )


def _columns(text: bytes, head: Head, name: str) -> list[Cells]:
    """The cells of all columns."""
    import pyarrow as pa
    from pyarrow import csv as arrow

    names = [str(i) for i in range(len(head.names))]
    if head.start >= len(text):
        return [as_written([], np.zeros(0, int)) for _ in names]
    try:
        table = arrow.read_csv(
            pa.py_buffer(text).slice(head.start),
            read_options=arrow.ReadOptions(column_names=names),
            parse_options=arrow.ParseOptions(
                delimiter=head.separator,
                quote_char='"' if head.quoting == csv.QUOTE_MINIMAL else False,
                newlines_in_values=True,
            ),
            convert_options=arrow.ConvertOptions(
                column_types=dict.fromkeys(names, pa.string()),
                strings_can_be_null=False,
            ),
        )
    except pa.ArrowInvalid:  # rows differ in length: some programs leave out empty cells at the end
        return _uneven_columns(text, head, name)
    return [from_arrow(table[i], name) for i in names]


def _uneven_columns(text: bytes, head: Head, name: str) -> list[Cells]:
    """The cells of all columns of a table whose rows differ in length."""
    width = len(head.names)
    known: list[dict[str, int]] = [{} for _ in range(width)]
    codes: list[list[int]] = [[] for _ in range(width)]
    for line, row in _rows(text, head):
        if any(row[width:]):
            raise Refused(
                f"{name}, line {line} has {len(row)} cells, and the header {width}: write as many, "
                f"and a text that has the separator {head.separator!r} in quotes"
            )
        for column in range(width):
            cell = row[column] if column < len(row) else ""
            codes[column].append(known[column].setdefault(cell, len(known[column])))
    return [
        as_written([*texts], np.array(rows, int)) for texts, rows in zip(known, codes, strict=True)
    ]


def _rows(text: bytes, head: Head) -> Iterator[tuple[int, list[str]]]:
    """The rows below the header, each with the number of its line."""
    lines = io.TextIOWrapper(io.BytesIO(memoryview(text)[head.start :]), "utf-8", newline="")
    return _numbered(csv.reader(lines, delimiter=head.separator, quoting=head.quoting), head.lines)


def _numbered(reader: Any, above: int) -> Iterator[tuple[int, list[str]]]:
    """The rows of a `csv.reader` that are not empty, each with the number of its first line."""
    before = above
    for row in reader:
        if row:
            yield before + 1, row
        before = above + reader.line_num
