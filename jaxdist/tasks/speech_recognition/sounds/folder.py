"""Recordings in a folder, with a transcript next to each or with a table of transcripts."""

import os
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np

from jaxdist.data import tfds
from jaxdist.data.readers.byte_streams import strip_compression
from jaxdist.data.readers.file_search import find_files
from jaxdist.data.readers.held_out_files import warn_of_test_splits
from jaxdist.data.split_names import name_folder_split
from jaxdist.errors import Refused
from jaxdist.storage import home
from jaxdist.tasks.speech_recognition.sounds.prepared import unpacked
from jaxdist.tasks.speech_recognition.sounds.recordings import Recordings
from jaxdist.tasks.speech_recognition.sounds.texts import normalized
from jaxdist.tasks.speech_recognition.sounds.transcript_table import (
    Transcript,
    names_of,
    read_table,
    text_of,
)
from jaxdist.utils.result_warnings import warn

SOUNDS = (
    *(".aif", ".aifc", ".aiff", ".au", ".caf", ".flac", ".gsm", ".mp3"),
    *(".oga", ".ogg", ".opus", ".snd", ".sph", ".w64", ".wav", ".wave"),
)
# libsndfile reads none of these.
OTHERS = (".3gp", ".aac", ".amr", ".ape", ".m4a", ".mkv", ".mov", ".mp4", ".webm", ".wma")
TEXTS, TABLES = (".txt", ".lab"), (".csv", ".tsv", ".txt")
# The prefix of Common Voice's table of recordings whose transcripts are wrong.
JUDGED_WRONG = "invalidated"
WRITE = (
    "write texts='texts.csv', a table with a row for each audio file, or put 1.txt next to 1.wav"
)
FOLDER = "folder"  # This value names the folder in place of a column.


def load(
    folder: str | os.PathLike[str],
    texts: str | os.PathLike[str] | None = None,
    *,
    by: str | None = None,
    column: str | None = None,
    encoding: str | None = None,
    part: str = "train",
    sheet: str | None = None,
) -> Recordings:
    """Finds the audio files in a folder and its subfolders, and the transcript of each.

    No audio file is opened. The formats are those of libsndfile: WAV, FLAC, MP3, Ogg, Opus, AIFF, GSM and
    others. Next to a training split, the subfolders and tables that are named like test data are left out.

    Args:
      folder: the folder of the audio files, or the name of a data set that TFDS has prepared, such as
        `"tfds:librispeech"`.
      texts: a table with a row for each audio file: its name or path, and its transcript, in any order, with
        or without a header, and with any separator, as in Common Voice, LJ Speech and LibriSpeech. None means
        the file with the same name that ends in `.txt` or `.lab`, or else the tables in the folder, except
        Common Voice's table of invalidated clips.
      by: the column that names the speaker or the language, or `"folder"` if each has a subfolder. Each is a
        voice of the result.
      column: the column of the transcripts. None means a column with a usual name, or the one with the most
        words.
      encoding: the encoding of the transcripts, if it cannot be detected, for example `"cp1252"`.
      part: the split of a TFDS data set, for example `"train_clean100"`.
      sheet: the sheet to read from a workbook. None means the only one, or the one with a usual header for
        transcripts.

    Raises:
      Refused: there are no audio files or no transcripts, or a column does not exist.
    """
    name = os.fspath(folder)
    root = unpacked(name, part) if name.startswith(tfds.PREFIX) else home.expand_home(name)
    if not root.is_dir():
        raise Refused(f"{root} is not a folder; pass the folder that has the audio files")
    files: list[Path] = []

    def select_sounds(folder: Path, names: list[str]) -> list[str]:
        # The other files keep all their names, because transcripts may be links to one text.
        files.extend(folder / name for name in names)
        return [name for name in names if name.lower().endswith(SOUNDS)]

    sounds = [Path(match.path) for match in find_files([root], select=select_sounds)]
    if not sounds:
        raise Refused(_no_sounds(root, files))
    transcripts, tested = _transcripts(
        root, files, sounds, texts, None if by == FOLDER else by, column, encoding, sheet
    )
    voices = {
        i: sounds[i].relative_to(root).parts[0] if by == FOLDER else transcript.voice
        for i, transcript in transcripts.items()
    }
    spoken = {i: text for i, each in sorted(transcripts.items()) if (text := normalized(each.text))}
    if not spoken:
        raise Refused(f"the transcripts of {root} are empty; {WRITE}")
    if silent := [file for i, file in enumerate(sounds) if i not in spoken]:
        warn(
            f"{len(silent)} of {len(sounds)} audio files are left out, such as {silent[0]}: they have no "
            "transcript",
            stacklevel=2,
        )
    subfolders = {i: str(sounds[i].parent.relative_to(root)) for i in spoken}
    test_folders = _find_test_splits(subfolders.values())
    spoken = {
        i: x for i, x in spoken.items() if i not in tested and subfolders[i] not in test_folders
    }
    if not spoken:
        raise Refused(
            f"all audio files of {root} are test data; write texts='train.tsv' to name a table"
        )
    names = sorted({voices[i] for i in spoken})
    numbers = [names.index(voices[i]) for i in spoken]
    return Recordings(
        [sounds[i] for i in spoken], [*spoken.values()], np.array(numbers, np.int32), names
    )


def _transcripts(
    root: Path,
    files: Sequence[Path],
    sounds: Sequence[Path],
    texts: str | os.PathLike[str] | None,
    by: str | None,
    column: str | None,
    encoding: str | None,
    sheet: str | None,
) -> tuple[dict[int, Transcript], set[int]]:
    """The transcripts of the audio files by their indices, and the files that a test table names."""
    if texts is not None:
        tables = [Path(match.path) for match in find_files([texts])]
    else:
        known = {*files}
        beside = {
            i: file
            for i, sound in enumerate(sounds)
            for ending in TEXTS
            if (file := sound.with_suffix(ending)) in known
        }
        if beside and by is None:
            return {i: Transcript(text_of(file, encoding)) for i, file in beside.items()}, set()
        tables = _find_tables(files)
    if not tables:
        raise Refused(f"{root} has {len(sounds)} audio files and no transcripts; {WRITE}")
    names = names_of(root, sounds)

    def read(table: Path, **columns: str | None) -> dict[int, Transcript]:
        return read_table(table, names, encoding=encoding, sheet=sheet, **columns)

    named = {table: made for table in tables if (made := read(table))}
    # Skip tables without words, such as a table of recording lengths.
    worded = [
        table
        for table, made in named.items()
        if any(letter.isalpha() for each in made.values() for letter in each.text)
    ]
    test_tables = _find_test_splits(table.name for table in worded) if texts is None else ()
    tested = {i for table in worded if table.name in test_tables for i in named[table]}
    transcripts: dict[int, Transcript] = {}
    for table in worded or named:
        transcripts |= read(table, by=by, column=column) if by or column else named[table]
    if not transcripts:
        raise Refused(
            f"{tables[0]} names none of the {len(sounds)} audio files of {root}: expected a row such as "
            f"{sounds[0].name},what is said in it"
        )
    return transcripts, tested


def _find_test_splits(names: Iterable[str]) -> set[str]:
    """The folders or tables to leave out. Without a training split, Dev and Val may be speakers."""
    splits = {name: name_folder_split(name) for name in set(names)}
    held_out = sorted(name for name, split in splits.items() if split in ("validation", "test"))
    if "train" not in splits.values():
        return set()
    warn_of_test_splits(held_out)
    return set(held_out)


def _find_tables(files: Sequence[Path]) -> list[Path]:
    """The files that may be tables of transcripts; compressed ones are used unless they were unpacked."""
    present = set(files)
    tables = []
    for file in files:
        plain = strip_compression(str(file))
        if plain.suffix.lower() not in TABLES or plain.stem.lower().startswith(JUDGED_WRONG):
            continue
        if plain == file or plain not in present:
            tables.append(file)
    return tables


def _no_sounds(root: Path, files: Sequence[Path]) -> str:
    if others := [file for file in files if file.suffix.lower() in OTHERS]:
        return (
            f"{root} has {len(others)} audio files such as {others[0].name}, which libsndfile does not "
            f"read: run ffmpeg -i {others[0].name} {others[0].stem}.flac for each"
        )
    return f"{root} has no audio files: expected files such as 1.wav, 1.flac or 1.mp3"
