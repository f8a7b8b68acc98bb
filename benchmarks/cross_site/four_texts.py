"""Four kinds of real text, from CPython and from packages of Debian, each split into three files."""

import gzip
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import unquote

from benchmarks.cross_site.site_tuning import corpus
from jaxdist.errors import Refused

KINDS = ("Python", "German", "dictionary", "manual pages")
PACKAGES = ("fortunes-de", "dict-gcide", "manpages-dev")
PASSAGE_LINES = 200


def get_file(folder: Path, kind: str, split: str) -> str:
    """The path of the split `train`, `validation` or `test` of one kind of text."""
    return str(folder.resolve() / "texts" / f"{kind} {split}.txt")


def prepare(folder: Path) -> str:
    """Writes the texts unless the folder has them, and returns the versions of their packages."""
    versions_file = folder / "texts" / "versions"
    if versions_file.exists():
        return versions_file.read_text("utf-8")

    with tempfile.TemporaryDirectory() as temporary:
        versions = unpack_packages(Path(temporary), PACKAGES)
        documents = _read_documents(Path(temporary, "usr", "share"))
    versions_file.parent.mkdir(parents=True, exist_ok=True)
    for kind in KINDS:
        for split, text in split_documents(documents[kind]).items():
            Path(get_file(folder, kind, split)).write_text(text, "utf-8")
    versions_file.write_text(versions, "utf-8")
    return versions


def split_documents(documents: Iterable[str]) -> dict[str, str]:
    """Takes up to 400 different documents, evenly spread, and holds out two of every ten.

    >>> split_documents("abcdefghijaak")
    {'train': 'cdefghij', 'validation': 'ak', 'test': 'b'}
    """
    unique = list(dict.fromkeys(documents))
    selected = unique[:: len(unique) // 400 + 1]
    train = [document for number, document in enumerate(selected) if number % 10 > 1]
    return {
        "train": "".join(train),
        "validation": "".join(selected[::10]),
        "test": "".join(selected[1::10]),
    }


def unpack_packages(folder: Path, packages: Iterable[str]) -> str:
    """Downloads and unpacks the packages without installing them, and returns their versions."""
    try:
        subprocess.run(["apt-get", "-qq", "download", *packages], cwd=folder, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError) as error:
        raise Refused(
            f"the texts could not be downloaded ({error}): expected Debian or Ubuntu, after apt-get update"
        ) from error
    archives = sorted(folder.glob("*.deb"))
    for archive in archives:
        subprocess.run(["dpkg-deb", "--extract", archive, folder], check=True)
    return ", ".join(" ".join(unquote(archive.name).split("_")[:2]) for archive in archives)


def _read_documents(share: Path) -> dict[str, list[str]]:
    quotations = (share / "games/fortunes/de/zitate").read_text("utf-8")
    dictionary = gzip.decompress((share / "dictd/gcide.dict.dz").read_bytes()).decode("latin-1")
    pages = []
    for file in sorted(share.glob("man/man*/*.gz")):
        if file.is_symlink():
            continue
        lines = gzip.decompress(file.read_bytes()).decode("utf-8").splitlines(keepends=True)
        # The comments are mostly licenses, which many pages share.
        pages.append("".join(line for line in lines if not line.startswith('.\\"')))
    return {
        "Python": [Path(file).read_text("utf-8") for file in corpus()["train"]],
        "German": _cut_into_passages(quotations),
        "dictionary": _cut_into_passages(dictionary),
        "manual pages": pages,
    }


def _cut_into_passages(text: str) -> list[str]:
    lines = text.splitlines(keepends=True)
    starts = range(0, len(lines), PASSAGE_LINES)
    return ["".join(lines[start : start + PASSAGE_LINES]) for start in starts]
