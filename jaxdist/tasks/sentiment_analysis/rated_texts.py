"""Texts that people have rated or labeled: those of the paper on VADER, and your own tables.

Hutto and Gilbert, VADER: A Parsimonious Rule-based Model for Sentiment Analysis of Social Media Text, ICWSM
2014.
"""

import io
import os
import tarfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jaxdist import limits
from jaxdist.data import tfds
from jaxdist.data.readers import table_files as files
from jaxdist.data.readers.cells import Cells, plain
from jaxdist.data.readers.sheet import Sheet, finder
from jaxdist.data.readers.type_inference import Locale, as_text, infer_types
from jaxdist.data.tfds_reading.arrays import load_class_names
from jaxdist.data.tfds_reading.folder import Folder
from jaxdist.errors import Refused
from jaxdist.tasks.class_counts import complete_names, describe_classes
from jaxdist.tasks.language_modeling import text_hashes
from jaxdist.tasks.tables import file_checks, label, summary
from jaxdist.tasks.tables.joined import Joined, common_kinds, join, possible_kinds
from jaxdist.tasks.tables.label import Label
from jaxdist.tasks.tables.workers import without_branches
from jaxdist.utils.data_choices import keep_held_out
from jaxdist.utils.result_warnings import warn

__all__ = ["RatedTexts", "SOURCES", "held_out", "prepared", "table", "vader"]

DOWNLOAD = "pip download --no-deps --no-binary :all: vaderSentiment"
# The paper's file for each source, in an archive inside the package's archive.
INNER = "additional_resources/hutto_ICWSM_2014.tar.gz"
SOURCES = {
    "tweets": "tweets_GroundTruth.txt",
    "films": "movieReviewSnippets_GroundTruth.txt",
    "products": "amazonReviewSnippets_GroundTruth.txt",
    "news": "nytEditorialSnippets_GroundTruth.txt",
}
POLARITIES = ("negative", "positive")
ONE_IN = 5  # One text in this many is held out for testing.


class RatedTexts(NamedTuple):
    """Texts with their ratings or labels.

    Attributes:
      texts: the texts.
      label: the kind of label: numbers, or classes such as "negative" and "positive".
      targets: float32 [texts], ratings in their unit; or int32, the number of each text's class.
      neutral: the rating that is neither positive nor negative.
      names: the names of the sources; empty: there is only one.
      source: int32 [texts], the number of each text's source.
      test: bool [texts], whether each text is held out.
      read: how a table was read, one line per column.
    """

    texts: Sequence[str]
    label: Label
    targets: np.ndarray
    neutral: float
    names: tuple[str, ...]
    source: np.ndarray
    test: np.ndarray
    read: Sequence[str] = ()

    def take(self, rows: np.ndarray) -> RatedTexts:
        """Some of the texts, by their indices."""
        texts = [self.texts[i] for i in rows.tolist()]
        arrays = {name: getattr(self, name)[rows] for name in ("targets", "source", "test")}
        return self._replace(texts=texts, **arrays)


def vader(file: str | os.PathLike[str] | None = None) -> RatedTexts:
    """Reads 23,703 sentences from tweets, film reviews, product reviews and news, rated from -4 to 4.

    Each rating is the mean of those of 14 to 95 people, mostly 20. A fifth of each source is held out, by
    whole product reviews and newspaper articles. Other sentences that are equal to one of these are left out.

    The sentences are in the source distribution of the package vaderSentiment, which is read as an archive:
    nothing in it runs. License: MIT.

    Args:
      file: the archive. None means the one that `pip download` has written into the current folder.

    Raises:
      Refused: there is no such archive, or the sentences are not in it.
    """
    path = Path(file) if file is not None else _downloaded()
    try:
        with tarfile.open(path) as package:
            inner = next(name for name in package.getnames() if name.endswith(INNER))
            content = _member(package, inner)
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            members = {name.rsplit("/", 1)[-1]: name for name in archive.getnames()}
            tables = [_member(archive, members[name]) for name in SOURCES.values()]
    except OSError, tarfile.TarError, StopIteration, KeyError:
        raise Refused(
            f"{path} is not the source distribution of vaderSentiment 3.3.2, which has the rated sentences: "
            f"run {DOWNLOAD}"
        ) from None
    lines = [[x for x in table.decode("utf-8-sig").splitlines() if x] for table in tables]
    rows = [line.split("\t", 2) for of_source in lines for line in of_source]
    places, ratings, texts = ([row[i] for row in rows] for i in range(3))
    source = np.repeat(np.arange(len(lines), dtype=np.int32), [len(x) for x in lines])
    targets = np.array(ratings, np.float32)
    # "12_3" is the third sentence of the twelfth review or article.
    documents = [
        place.split("_")[0] if "_" in place else text
        for place, text in zip(places, texts, strict=True)
    ]
    test = held_out(documents, source)
    about = Label("rating", (), *_mean_and_deviation(targets[~test]))
    return _apart(RatedTexts(texts, about, targets, 0.0, tuple(SOURCES), source, test))


def table(
    source: Any,
    *,
    text: str,
    rating: str,
    by: str | None = None,
    encoding: str | None = None,
    sheet: str | None = None,
    missing: Sequence[str] = (),
    decimal: str | None = None,
) -> RatedTexts:
    """Reads texts with their labels or ratings from tables.

    Rows without a text or a label are left out. A fifth of the texts of each source is held out; equal texts
    are in the same part.

    Args:
      source: CSV, Excel, Parquet or a data frame, see `jd.tasks.table`.
      text: the column of the texts.
      rating: the column of the labels: numbers such as stars, or names of classes.
      by: the column that names each text's source, or "file". None means there is only one.
      encoding: the encoding of the files, if it cannot be detected.
      sheet: the sheet to read from a workbook.
      missing: further labels that mark a missing value.
      decimal: the decimal separator of the ratings, if the files are ambiguous.

    Raises:
      Refused: a column does not exist, or all texts have the same label.

    Example:
      >>> films = {"review": ["great", "good", "bad", "awful", "fine"], "stars": [5, 4, 2, 1, 3]}
      >>> made = table(films, text="review", rating="stars")
      >>> made.targets.tolist(), made.neutral, int(made.test.sum())
      ([5.0, 4.0, 2.0, 1.0, 3.0], 3.0, 1)
    """
    sheets = files.read(
        source, [text, rating], encoding=encoding, sheet=sheet, test_files=(), optional=[by or ""]
    )
    branches = None
    if by is not None:
        sheets, branches = without_branches(sheets, by)
    every = [
        plain(cells.texts[int(code)]) if code >= 0 else ""
        for cells in (as_text(_column(part, text)) for part in sheets)
        for code in cells.values
    ]
    ratings = [part._replace(columns={rating: _column(part, rating)}) for part in sheets]
    joined = _joined(ratings, Locale(decimal), missing)
    cells = joined.columns[rating]
    file_checks.check_hidden_labels(sheets, cells, name=rating)
    kept = np.array([bool(x) for x in every]) & ~cells.missing()
    codes = np.zeros(len(every), np.int32) if branches is None else branches.values
    kept &= codes >= 0
    if not kept.any():
        raise Refused(f"no row has both {text} and {rating}: expected some to learn from")
    rows = np.flatnonzero(kept)
    present = np.unique(codes[rows])
    names = () if branches is None else tuple(branches.texts[int(i)] for i in present)
    sources = np.searchsorted(present, codes[rows]).astype(np.int32)
    texts = [every[i] for i in rows.tolist()]
    test = held_out(texts, sources)
    about = label.label(rating, "", [label.summary(cells, rows[~test])])
    if cells.kind == "number":
        targets = cells.values[rows].astype(np.float32)
        about = Label(about.name, (), *_mean_and_deviation(targets[~test]))
        middle = float(targets.min() + targets.max()) / 2
    else:  # names of classes, yes and no
        targets, middle = label.targets(cells, about)[rows], 0.0
    read = (
        f"{len(texts):,} texts in the column {text} of {summary.shown([x.name for x in sheets])}",
        f"{rating}: {summary.of_label(about, targets)}{summary.without(joined, rating)}",
    )
    made = RatedTexts(texts, about, targets, middle, names, sources, test, read)
    # A rare class may occur only in the test set.
    return made if cells.kind == "number" else made.take(np.flatnonzero(targets >= 0))


def prepared(name: str, *, data_dir: str | os.PathLike[str] | None = None) -> RatedTexts:
    """Reads a TFDS data set that has texts with labels, such as `"tfds:imdb_reviews"`.

    Args:
      name: see `jd.data.tfds.load`. It has the splits `train` and `test`. If `test` is missing or has
        hidden labels, as in GLUE, `validation` takes its place.
      data_dir: the folder of all data sets.

    Raises:
      Refused: the data set is not prepared, or has no features `text` (or `sentence`) and `label`.
    """
    path = tfds.find(name, data_dir=data_dir)
    texts, targets, sizes = [], [], []
    test_split = _choose_test_split(path, name)
    for part in ("train", test_split):
        split = tfds.open_split(path, name, part)
        sizes.append(len(split))
        for example in split.__getitems__(range(len(split))):
            feature = "text" if "text" in example else "sentence"
            if not {feature, "label"} <= {*example}:
                raise Refused(f"{name} has {', '.join(example)}: expected features text and label")
            texts.append(example[feature].decode("utf-8", "replace"))
            targets.append(int(example["label"]))
        if min(targets, default=0) < 0:
            raise Refused(
                f"the split {part!r} of {name} has hidden labels ({min(targets)}): pass the texts that have "
                "labels as a table"
            )
    classes = _name_classes(path, name, max(targets) + 1)
    test = np.arange(len(texts)) >= sizes[0]
    source = np.zeros(len(texts), np.int32)
    about, numbers = Label("label", classes), np.array(targets, np.int32)
    read = []
    if test_split != "test":
        read.append(f"{name} has no test labels, so its split {test_split!r} is the test set")
    disjoint = _apart(RatedTexts(texts, about, numbers, 0.0, (), source, test))
    for part, rows in (("train", ~disjoint.test), ("test", disjoint.test)):
        read.append(describe_classes(part, disjoint.targets[rows], classes, unit="texts"))
    copies = len(texts) - len(disjoint.texts)
    if copies:
        warn(
            f"{copies:,} training texts of {name} are left out, because its test split has them too"
        )
    return disjoint._replace(read=tuple(read))


def _name_classes(path: Path, name: str, count: int) -> tuple[str, ...]:
    """The names that a data set gives its classes. Two without names are negative and positive."""
    default = POLARITIES if count == len(POLARITIES) else tuple(complete_names((), count))
    names = tuple(complete_names(load_class_names(Folder(path, name), "label"), count))
    if names in (default, ("neg", "pos")) or all(map(str.isdecimal, names)):
        return default
    return names


def _choose_test_split(path: Path, name: str) -> str:
    from jaxdist.data.tfds_reading import description

    splits = list(description.read_info(Folder(path, name)).splits)
    if "validation" not in splits:
        return "test"
    if "test" not in splits:
        return "validation"
    [example] = tfds.open_split(path, name, "test").__getitems__([0])
    return "validation" if int(example.get("label", 0)) < 0 else "test"


def held_out(groups: Sequence[str], source: np.ndarray) -> np.ndarray:
    """Selects a fifth of the groups of each source for testing, the same in every run.

    Args:
      groups: for each text, the group that it belongs to: its document, or the text itself.
      source: int [texts].

    >>> held_out(["a", "b", "a", "c", "d", "e"], np.zeros(6, int)).tolist()
    [False, False, False, True, False, False]
    """
    return keep_held_out(
        "held-out texts", None, text_hashes.held_out(groups, source, one_in=ONE_IN)
    )


def _apart(texts: RatedTexts) -> RatedTexts:
    """Drops the training texts that also occur in the test set."""
    names = [*map(text_hashes.same_text, texts.texts)]
    tested = {name for name, test in zip(names, texts.test, strict=True) if test}
    kept = [test or name not in tested for name, test in zip(names, texts.test, strict=True)]
    return texts.take(np.flatnonzero(kept))


def _downloaded() -> Path:
    archives = sorted(Path().glob("[vV]ader[sS]entiment-*.tar.gz"))
    if not archives:
        raise Refused(
            f"the rated sentences of vaderSentiment are not in {Path().absolute()}: run {DOWNLOAD}, or pass "
            "--file with a table of your own"
        )
    return archives[-1]


def _member(archive: tarfile.TarFile, name: str) -> bytes:
    limits.check(limits.SMALL_FILE_BYTES, archive.getmember(name).size, name)
    file = archive.extractfile(name)
    if file is None:
        raise KeyError(name)
    return file.read()


def _column(sheet: Sheet, name: str) -> Cells:
    return sheet.columns[finder(sheet.columns)(name) or ""]


def _joined(sheets: Sequence[Sheet], style: Locale, missing: Sequence[str]) -> Joined:
    """Infers the type of single-column tables, and concatenates them."""
    (name,) = sheets[0].columns
    columns = [
        infer_types(x.columns, x.place, style=style, missing=missing, label=name)[0] for x in sheets
    ]
    possible = [{name: possible_kinds(x) for name, x in each.items()} for each in columns]
    kinds = common_kinds([(x.name, kinds) for x, kinds in zip(sheets, possible, strict=True)])
    return join(sheets, columns, kinds)


def _mean_and_deviation(values: np.ndarray) -> tuple[float, float]:
    return float(values.mean()), float(values.std()) or 1.0
