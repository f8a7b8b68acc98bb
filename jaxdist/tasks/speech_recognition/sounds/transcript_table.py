"""Reads tables of transcripts, in the many forms that speech corpora have."""

import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from jaxdist import limits
from jaxdist.data.readers import table_files
from jaxdist.data.readers.byte_streams import read_content
from jaxdist.data.readers.encodings import as_utf8
from jaxdist.data.readers.sheet import Rows, header_row, no_column, same_name
from jaxdist.errors import Refused

# The usual names of the transcript column, most specific first.
HEADERS = ("normalized_text", "sentence", "transcript", "transcription", "text", "utterance")


class Transcript(NamedTuple):
    """The transcript of a recording, and its speaker."""

    text: str
    voice: str = ""


def names_of(root: Path, sounds: Sequence[Path]) -> dict[str, int]:
    """The index of each audio file by the names that a table may use; -1 if a name is ambiguous.

    >>> names_of(Path("a"), [Path("a/b/1.wav"), Path("a/c/1.wav")])
    {'b/1.wav': 0, 'b/1': 0, '1.wav': -1, '1': -1, 'c/1.wav': 1, 'c/1': 1}
    """
    names: dict[str, int] = {}
    for i, sound in enumerate(sounds):
        path = sound.relative_to(root)
        called = (path.as_posix(), path.with_suffix("").as_posix(), path.name, path.stem)
        for name in dict.fromkeys(called):
            names[name] = i if names.get(name, i) == i else -1
    return names


def read_table(
    file: Path,
    sounds: Mapping[str, int],
    *,
    by: str | None = None,
    column: str | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
) -> dict[int, Transcript]:
    """Reads the transcripts of some audio files from a table, by their indices.

    Corpora often have no header, and no quotes around a text with commas. So the separator and the column of
    the files are those that match the most file names, and the last column takes the rest of a row.

    Args:
      file: see `table_files.rows`.
      sounds: the index of each sound by its names, see `names_of`.
      by: the column of the speakers; see `folder.load`.
      column: the column of the transcripts.
      encoding: the encoding of a text file that does not declare one.
      sheet: the sheet of a workbook.

    Raises:
      Refused: the file cannot be read, has no such column, or has more cells in a row than columns.

    >>> import tempfile
    >>> with tempfile.NamedTemporaryFile("w+") as file:
    ...     _ = file.write("ID,said\\nb/1,Hello, you\\n")
    ...     file.flush()
    ...     read_table(Path(file.name), {"b/1.wav": 7, "b/1": 7})
    {7: Transcript(text='Hello, you', voice='')}
    """
    wanted = [name for name in (column, by) if name]

    def fit(table: Rows) -> int:
        return max(_names(table.cells, sounds).values(), default=0)

    # Spaces separate only the name from its text, as in LibriSpeech.
    table = table_files.rows(file, fit, encoding=encoding, sheet=sheet, words=2)
    rows, separator = [row for row in table.cells if len(row) > 1], table.separator
    if not (counts := _names(rows, sounds)):
        return {}
    key = counts.most_common(1)[0][0]
    known = [
        (i, row) for row in rows if len(row) > key and (i := _index(row[key], sounds)) is not None
    ]
    first = rows.index(known[0][1])
    header = _header(rows[:first], wanted, file)
    width = len(header) or _width(rows[first:], separator)
    whole = [
        [*row[: width - 1], separator.join(row[width - 1 :]), *[""] * (width - len(row))]
        for _, row in known
    ]
    spoken = _text_column(header, whole, key, column)
    voice = header.index(same_name(by)) if by else None
    made = {}
    for (i, row), cells in zip(known, whole, strict=True):
        if len(row) > width > spoken + 1:
            raise Refused(
                f"{file}: the row of {row[key]} has {len(row)} cells, and others {width}: write texts with "
                f"{separator!r} in quotes"
            )
        made[i] = Transcript(cells[spoken], "" if voice is None else cells[voice].strip())
    return made


def text_of(file: Path, encoding: str | None) -> str:
    """The text of a file, see `as_utf8`."""
    return as_utf8(read_content(file, limits.SMALL_FILE_BYTES), str(file), encoding).decode()


def _header(above: Sequence[Sequence[str]], wanted: Sequence[str], file: Path) -> list[str]:
    """Finds the column names in the rows above the data, by the `wanted` names or else by `HEADERS`."""
    for names in [wanted] if wanted else [[name] for name in HEADERS]:
        if (row := header_row(above, names)) is not None:
            return [*map(same_name, above[row])]
    if not wanted:
        return []
    if above:
        raise Refused(no_column(str(file), wanted, max(above, key=len)))
    raise Refused(f"{file} has no column {wanted[0]!r}: write the names of the columns above it")


def _width(rows: Sequence[Sequence[str]], separator: str) -> int:
    """The number of columns of a table without a header. A comma before a space belongs to a text."""
    widths = [len(row) for row in rows]
    if separator in (",", ";"):
        inner = [sum(cell[:1] != " " for cell in row) for row in rows]
        widths = inner if max(inner) > 1 else [min(widths)]
    return min(statistics.multimode(widths))


def _names(rows: Sequence[Sequence[str]], sounds: Mapping[str, int]) -> Counter[int]:
    """How many names of audio files each column has."""
    return Counter(
        place
        for row in rows
        if len(row) > 1
        for place, cell in enumerate(row)
        if _index(cell, sounds) is not None
    )


def _index(cell: str, sounds: Mapping[str, int]) -> int | None:
    """The index of the audio file that a cell names by its path, file name or stem; otherwise None."""
    path = cell.strip().replace("\\", "/")
    if "/" in path:
        path = str(PurePosixPath(path))
    name = path.rpartition("/")[2]
    stem, _, ending = name.rpartition(".")
    # This excludes "1.wav;Hello", which is one cell if the separator is wrong.
    for known in (path, name, stem if ending.isalnum() else name):
        if (i := sounds.get(known, -1)) >= 0:
            return i
    return None


def _text_column(
    header: Sequence[str], rows: Sequence[Sequence[str]], key: int, column: str | None
) -> int:
    """Finds the transcript column by `column`, a usual name, or else the most words (ties: the last)."""
    for name in map(same_name, [column] if column else HEADERS):
        if name in header and (column or header.index(name) != key):
            return header.index(name)
    others = [place for place in range(len(rows[0])) if place != key]
    return max(others, key=lambda place: (sum(len(row[place].split()) for row in rows), place))
