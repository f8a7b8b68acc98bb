"""Message catalogs in the formats of gettext and Jed: alone, in folders or in wheels."""

import codecs
import os
import re
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from jaxdist import limits
from jaxdist.data.readers.encodings import as_utf8
from jaxdist.data.readers.file_search import walk_folder
from jaxdist.errors import Refused
from jaxdist.storage import home

KINDS = (".mo", ".po", ".json")
ARCHIVES = (".whl", ".zip")
LANGUAGE = re.compile(r"(^|/)[a-z]{2,3}([-_][A-Za-z]{2,4})?\.json$")
CONTEXT = "\x04"  # separates a context from its text


class Catalogue(NamedTuple):
    """A file of translations.

    Attributes:
      language: as its folder or its name tells it, such as "de" or "pt_BR".
      place: the file, for messages.
      package: the archive or folder that it is in.
      content: its bytes.
    """

    language: str
    place: str
    package: str
    content: bytes


def find(path: str | os.PathLike[str]) -> Iterator[Catalogue]:
    """The catalogs in a file, a wheel, or a folder that has some of these. Nothing in them is executed.

    A catalog is in the folder of its language, `de/LC_MESSAGES/django.mo`, or has its name: `de.po`.

    Raises:
      Refused: there is no such file.
    """
    root = home.expand_home(os.fspath(path))
    if not root.exists():
        raise Refused(f"{root}: no such file")
    if root.is_file() and root.suffix in KINDS:
        yield Catalogue(
            _language(root.as_posix()),
            str(root),
            str(root),
            limits.file_bytes(root, limits.SMALL_FILE_BYTES),
        )
        return
    # A language may be a link to another, so a catalog counts under each of its names.
    files = sorted(root / name for name in walk_folder(root)) if root.is_dir() else [root]
    files = [file for file in files if file.is_file()]
    for file in files:
        if file.suffix in ARCHIVES:
            yield from _packed(file)
    for name in _catalogues(file.as_posix() for file in files):
        yield Catalogue(
            _language(name), name, str(root), limits.file_bytes(Path(name), limits.SMALL_FILE_BYTES)
        )


def translations(catalogue: Catalogue, encoding: str | None = None) -> dict[str, str]:
    """The texts of a catalog and their translations, without those that are missing or fuzzy.

    A message with a plural gives two entries: the singular, and the plural with the language's last plural
    form.

    Args:
      catalogue: see `find`.
      encoding: the encoding of a `.po` file. None takes the one that it declares.

    Raises:
      Refused: the file is damaged, or the package polib is not installed.

    Example:
      >>> content = b'msgid "File"\\nmsgid_plural "Files"\\nmsgstr[0] "Akte"\\nmsgstr[1] "Akten"\\n'
      >>> translations(Catalogue("de", "de.po", "", content))
      {'File': 'Akte', 'Files': 'Akten'}
    """
    made: dict[str, str] = {}
    for source, target in _messages(catalogue, encoding):
        if source and target:
            made.setdefault(source.split(CONTEXT)[-1], target)
    return made


def _messages(catalogue: Catalogue, encoding: str | None) -> Iterator[tuple[str, str]]:
    """Each text with its translation, some of which are empty."""
    if catalogue.place.endswith(".json"):
        try:
            yield from _of_jed(limits.parsed_json(catalogue.content, catalogue.place))
        except Refused:
            raise
        except ValueError, AttributeError:
            raise Refused(f"{catalogue.place} is not a translation catalog") from None
        return
    try:
        import polib
    except ModuleNotFoundError:
        raise Refused(
            f"{catalogue.place} needs a package: run pip install 'jaxdist[translation]'"
        ) from None
    content: Any = catalogue.content  # polib takes bytes, and has no types
    try:
        if catalogue.place.endswith(".mo"):
            entries = polib.mofile(content)
        else:
            declared = polib.detect_encoding(content, True)
            if encoding is None and codecs.lookup(declared).name not in ("utf-8", "ascii"):
                encoding = declared
            entries = polib.pofile(as_utf8(content, catalogue.place, encoding).decode())
    except (OSError, ValueError) as error:
        raise Refused(f"{catalogue.place} cannot be read: {error}") from None
    for x in entries.translated_entries():
        forms = [x.msgstr_plural[i] for i in sorted(x.msgstr_plural)] or [x.msgstr]
        yield x.msgid, forms[0]
        yield x.msgid_plural, forms[-1]


def _of_jed(read: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields (text, translation) from a Jed table and its nested tables, one per domain since Jed 1.

    >>> [*_of_jed({"locale_data": {"messages": {"": {"lang": "de"}, "File": ["Akte", "Akten"]}}})]
    [('File', 'Akte')]
    >>> [*_of_jed({"": {"plural_forms": "nplurals=2;"}, "File": ["Files", "Akte", "Akten"]})]
    [('File', 'Akte'), ('Files', 'Akten')]
    """
    count = re.search(r"nplurals=(\d+)", str(read.get("")))
    for text, forms in read.items():
        if isinstance(forms, dict) and text:
            yield from _of_jed(forms)
        elif isinstance(forms, list) and text:
            # Before Jed 1 the plural of the text comes first, or null.
            old = forms[:1] == [None] or (count and len(forms) == int(count[1]) + 1)
            plural, *forms = forms if old else [None, *forms]
            for pair in ((text, forms[0]), (plural, forms[-1])) if forms else ():
                if all(isinstance(x, str) for x in pair):
                    yield pair


def _packed(file: Path) -> Iterator[Catalogue]:
    try:
        with zipfile.ZipFile(file) as archive:
            for name in _catalogues(archive.namelist()):
                limits.check(
                    limits.SMALL_FILE_BYTES, archive.getinfo(name).file_size, f"{file}/{name}"
                )
                place, content = f"{file.name}/{name}", archive.read(name)
                yield Catalogue(_language(name), place, str(file), content)
    except OSError, zipfile.BadZipFile:
        raise Refused(f"{file} is damaged; download it again") from None


def _catalogues(names: Iterable[str]) -> list[str]:
    """Selects the catalogs among file names, keeping one format of each: .mo, else .po, else .json.

    >>> _catalogues(["de/LC_MESSAGES/a.po", "de/LC_MESSAGES/a.mo", "package.json", "fr.po"])
    ['de/LC_MESSAGES/a.mo', 'fr.po']
    """
    chosen: dict[PurePosixPath, str] = {}
    names = sorted(names)
    for kind in KINDS:
        for name in names:
            path = PurePosixPath(name)
            if path.suffix == kind and (kind != ".json" or path.parent.name == "LC_MESSAGES"):
                chosen.setdefault(path.with_suffix(""), name)
    # Next to other catalogs, de.json belongs to something else, such as a bundled editor.
    return sorted(chosen.values() or filter(LANGUAGE.search, names))


def _language(name: str) -> str:
    """The language of a catalog.

    >>> _language("django/locale/pt_BR/LC_MESSAGES/django.mo"), _language("texts/de.po")
    ('pt_BR', 'de')
    """
    path = PurePosixPath(name)
    if path.parent.name == "LC_MESSAGES":
        return path.parent.parent.name
    return path.stem
