"""Texts and their translations, from gettext catalogs, tables, aligned files or TFDS."""

import os
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

from jaxdist.data import tfds
from jaxdist.data.readers import table_files as files
from jaxdist.data.readers.byte_streams import read_content, strip_compression
from jaxdist.data.readers.encodings import as_utf8
from jaxdist.data.readers.file_search import find_files, list_names, walk_folder
from jaxdist.data.readers.held_out_files import find_test_splits
from jaxdist.data.readers.table_folders import TABLE_SUFFIX
from jaxdist.data.readers.texts import texts_of
from jaxdist.errors import Refused
from jaxdist.storage import home
from jaxdist.tasks.machine_translation import catalogues
from jaxdist.tasks.machine_translation.catalogues import Catalogue
from jaxdist.type_aliases import StrPath
from jaxdist.utils.data_choices import keep_indices
from jaxdist.utils.result_warnings import warn

__all__ = ["ParallelTexts", "held_out", "load", "words"]

PACKAGES = "django django-oscar wagtail indico"
FOLDER = "catalogues"
DOWNLOAD = f"pip download --no-deps -d {FOLDER} {PACKAGES}"
# One text in ONE_IN is held out for testing, up to MOST texts.
ONE_IN, MOST = 10, 200
LETTERS = re.compile(r"[^\W\d_]+")


class ParallelTexts(NamedTuple):
    """Texts and their translations.

    Attributes:
      translations: for each language the texts of the source language, with their translations.
      test: the texts that are held out: they are translated into every language, and no training text of any
        language has the same words.
    """

    translations: Mapping[str, Mapping[str, str]]
    test: Sequence[str]


def load(
    file: StrPath | Sequence[StrPath] | None,
    languages: Sequence[str],
    *,
    source: str = "en",
    encoding: str | None = None,
    data_dir: StrPath | None = None,
    sheet: str | None = None,
) -> ParallelTexts:
    """Reads texts and their translations.

    Without a file the texts are the messages of programs, translated by the people who use them: Django,
    Oscar and Wagtail (BSD), and Indico (MIT), from their packages, which are only read.

    Args:
      file: a folder, wheels or catalogs (.po, .mo, .json) of programs; or a table with a column for each
        language; or text files that are aligned line by line and end in their language, `news.en` and
        `news.de`; or a TFDS data set, `"tfds:ted_hrlr_translate/pt_to_en"`. None means the folder
        `catalogues`.
      languages: the target languages, as the catalogs, columns or files name them.
      source: the language of the texts.
      encoding: the encoding of tables, text files and `.po` files, if it cannot be detected.
      data_dir: the folder of all TFDS data sets.
      sheet: the sheet to read from a workbook. None means the one that has these columns.

    Raises:
      Refused: a file cannot be read, or does not have these languages.
    """
    if not languages or source in languages:
        raise Refused(f"languages={(*languages,)}: expected those to translate {source} into")
    paths = [file] if isinstance(file, str | os.PathLike) else [*(file or [])]
    if not paths:
        if not Path(FOLDER).is_dir():
            raise Refused(
                f"there is no folder {Path(FOLDER).absolute()} with translated programs: run {DOWNLOAD}, or "
                "pass --file with texts of your own"
            )
        paths = [FOLDER]
    texts = [os.fspath(path) for path in paths]
    if texts[0].startswith(tfds.PREFIX):
        translations = _prepared(texts[0], languages, source, data_dir)
        return ParallelTexts(translations, held_out(translations))

    kind = _detect_kind(texts, source)
    if kind == "aligned":
        translations = _aligned(texts, languages, source, encoding)
    elif kind == "catalogs":
        translations = _programs(texts, languages, encoding)
    else:
        translations = _tables(texts, languages, source, encoding, sheet)
    return ParallelTexts(translations, held_out(translations))


def _detect_kind(paths: Sequence[str], source: str) -> Literal["aligned", "catalogs", "tables"]:
    """Tells from the suffixes of the files how they hold their translations."""
    catalog_suffixes = {*catalogues.KINDS, *catalogues.ARCHIVES}
    first = home.expand_home(paths[0])
    if first.is_dir():
        names = list(walk_folder(first))
        suffixes = {strip_compression(name).suffix for name in names}
        if suffixes & catalog_suffixes:
            return "catalogs"
        if f".{source}" in suffixes:
            return "aligned"
        return "tables" if any(map(TABLE_SUFFIX.search, names)) else "catalogs"

    names = [*paths, *(match.name for match in find_files([first]))]
    if any(strip_compression(name).suffix == f".{source}" for name in names):
        return "aligned"
    return "catalogs" if any(Path(name).suffix in catalog_suffixes for name in paths) else "tables"


def held_out(translations: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Selects a tenth of the texts that have a translation into every language, the same in every run.

    >>> texts = {f"text {letter}": "..." for letter in "abcdefghij"}
    >>> held_out({"de": texts, "fr": texts | {"more": "plus"}})
    ['text a']
    """
    first, *others = translations.values()
    common = [text for text in first if all(text in other for other in others)]
    ordered = sorted(common, key=lambda text: (zlib.crc32(words(text).encode()), text))
    chosen, seen = [], set()
    for text in ordered:  # One of several texts with the same words is enough.
        if words(text) and words(text) not in seen:
            seen.add(words(text))
            chosen.append(text)
    places = {text: place for place, text in enumerate(common)}
    indices = np.array([places[text] for text in chosen[: min(len(chosen) // ONE_IN, MOST)]], int)
    indices = keep_indices("held-out translations", len(common), indices, count=len(common))
    return [common[i] for i in indices.tolist()]


def words(text: str) -> str:
    """The words of a text without case and punctuation, so that "Save" and "save:" are equal.

    >>> words("Save: %d files…"), words("save d files")
    ('save d files', 'save d files')
    """
    return " ".join(LETTERS.findall(text.casefold()))


def _programs(
    paths: Sequence[str], languages: Sequence[str], encoding: str | None
) -> dict[str, dict[str, str]]:
    """Reads the translations in software message catalogs. For a repeated text the first one wins."""
    made: dict[str, dict[str, str]] = {language: {} for language in languages}
    present = set()
    for path in paths:
        packages: dict[str, list[Catalogue]] = {}
        for catalogue in catalogues.find(path):
            packages.setdefault(catalogue.package, []).append(catalogue)
        for members in packages.values():
            known = {x.language for x in members}
            present |= known
            for language in languages:
                nearest = _nearest(language, known)
                for catalogue in (x for x in members if x.language == nearest):
                    made[language] = catalogues.translations(catalogue, encoding) | made[language]
    if missing := [language for language, texts in made.items() if not texts]:
        raise Refused(
            f"{', '.join(paths)}: no catalog in the language {missing[0]}; there are "
            f"{', '.join(sorted(present)) or 'none'}"
        )
    return made


def _nearest(language: str, known: Iterable[str]) -> str | None:
    """Finds the closest locale name that a package has for a language, such as de_DE for de.

    >>> _nearest("de", ["de_AT", "de_DE", "fr"]), _nearest("pt_BR", ["pt"])
    ('de_DE', None)
    """
    spelled = {x.replace("-", "_"): x for x in known}
    near = sorted(x for x in spelled if x.split("_")[0] == language)
    for name in (language, f"{language}_{language.upper()}", *near):
        if name in spelled:
            return spelled[name]
    return None


def _read_lines(path: str, encoding: str | None) -> list[str]:
    return as_utf8(read_content(Path(path)), path, encoding).decode().split("\n")


def _tables(
    paths: Sequence[str],
    languages: Sequence[str],
    source: str,
    encoding: str | None,
    sheet: str | None,
) -> dict[str, dict[str, str]]:
    made: dict[str, dict[str, str]] = {language: {} for language in languages}
    tables = files.read(paths, [source, *languages], encoding=encoding, sheet=sheet, test_files=())
    for table in tables:
        columns = {name: texts_of(table, name) for name in (source, *languages)}
        for row in zip(*columns.values(), strict=True):
            _add(made, row[0], dict(zip(columns, row, strict=True)))
    return made


def _aligned(
    paths: Sequence[str], languages: Sequence[str], source: str, encoding: str | None
) -> dict[str, dict[str, str]]:
    """Reads parallel text files with one text per line."""
    by_language: dict[str, list[str]] = {}
    matches = find_files(paths)
    test_splits = find_test_splits([match.path for match in matches])
    for match in (x for x in matches if x.path not in test_splits):
        by_language.setdefault(strip_compression(match.name).suffix[1:], []).append(match.path)

    translations: dict[str, dict[str, str]] = {language: {} for language in languages}
    unused = set(by_language[source])
    for language in languages:
        if language not in by_language:
            raise Refused(f"there is no file in {language}: expected one that ends in .{language}")
        for source_file, target_file in _pair_files(by_language[source], by_language[language]):
            unused.discard(source_file)
            texts = _read_lines(source_file, encoding)
            targets = _read_lines(target_file, encoding)
            if len(targets) != len(texts):
                raise Refused(
                    f"{target_file} has {len(targets)} lines and {source_file} has {len(texts)}: "
                    "expected a translation for each line"
                )
            for text, target in zip(texts, targets, strict=True):
                _add(translations, text, {language: target})
    if unused:
        warn(f"files without a translation are left out: {list_names(sorted(unused), 3)}")
    return translations


def _pair_files(sources: list[str], targets: list[str]) -> list[tuple[str, str]]:
    """Pairs the files of two languages: news.en with news.de, and books.en with books.de."""
    if len(sources) == len(targets) == 1:
        return [(sources[0], targets[0])]

    by_stem = {strip_compression(path).with_suffix(""): path for path in sources}
    pairs = []
    for target in targets:
        stem = strip_compression(target).with_suffix("")
        if stem not in by_stem:
            suffix = strip_compression(sources[0]).suffix
            raise Refused(f"{target} translates none of the files: expected {stem}{suffix} too")
        pairs.append((by_stem[stem], target))
    return pairs


def _prepared(
    name: str, languages: Sequence[str], source: str, data_dir: StrPath | None
) -> dict[str, dict[str, str]]:
    """The training split of a set of TFDS that has a text for each language."""
    split = tfds.open_split(tfds.find(name, data_dir=data_dir), name, "train")
    made: dict[str, dict[str, str]] = {language: {} for language in languages}
    for example in split.__getitems__(range(len(split))):
        if missing := [x for x in (source, *languages) if x not in example]:
            raise Refused(f"{name} has no {missing[0]}: it has {', '.join(example)}")
        texts = {x: example[x].decode("utf-8", "replace") for x in (source, *languages)}
        _add(made, texts[source], texts)
    return made


def _add(made: dict[str, dict[str, str]], text: str | None, row: Mapping[str, str | None]) -> None:
    for language, texts in made.items():
        translated = row.get(language)
        if text and text.strip() and translated and translated.strip():
            texts.setdefault(text.strip(), translated.strip())
