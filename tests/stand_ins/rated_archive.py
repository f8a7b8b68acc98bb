"""A small source distribution of vaderSentiment, with sentences that say how they are rated."""

import io
import tarfile
from collections.abc import Sequence
from pathlib import Path

from jaxdist.tasks.sentiment_analysis.rated_texts import INNER, SOURCES

WORDS = {"awful": -3.0, "bad": -1.5, "good": 1.5, "great": 3.0}
NAME = "vaderSentiment-3.3.2"


def write(folder: Path, *, count: int = 40, beginning: Sequence[str] = ()) -> Path:
    """Writes it as `pip download` does, with so many sentences from each source; returns its path.

    All reviews, which have eight sentences, may begin with the same ones.
    """
    files = {}
    for source, name in SOURCES.items():
        lines = []
        for i in range(count):
            word, rating = [*WORDS.items()][i % 4]
            place = f"{i // 8}_{i % 8}" if source in ("products", "news") else str(i)
            text = f"A {word} thing, number {i} of the {source}"
            lines.append(f"{place}\t{rating}\t{[*beginning, *[text] * 8][i % 8]}")
        files[f"hutto_ICWSM_2014/{name}"] = "\ufeff" + "\r\n".join(lines) + "\r\n"
    inner = _archive({name: text.encode() for name, text in files.items()})
    path = folder / f"{NAME}.tar.gz"
    path.write_bytes(_archive({f"{NAME}/{INNER}": inner, f"{NAME}/setup.py": b"raise SystemExit"}))
    return path


def _archive(files: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return packed.getvalue()
