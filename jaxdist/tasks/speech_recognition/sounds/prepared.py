"""Writes the recordings of a data set that TFDS has prepared as files, which can be read one by one."""

import csv
import os
import tempfile
from pathlib import Path
from typing import Any
from urllib.parse import quote

import numpy as np

from jaxdist.data import tfds
from jaxdist.data.tfds_reading.folder import Folder, make_key
from jaxdist.data.tfds_reading.progress import track
from jaxdist.errors import Refused
from jaxdist.storage import paths
from jaxdist.tasks.speech_recognition.sounds import reading

FOLDER, TABLE = "jaxdist_sounds", "texts.tsv"
# The feature names in LibriSpeech, speech_commands and similar data sets.
SOUNDS, TEXTS, SPEAKER = ("speech", "audio"), ("text", "sentence", "label"), "speaker_id"


def unpacked(name: str, part: str, *, data_dir: str | os.PathLike[str] | None = None) -> Path:
    """Returns a folder with the audio of a split as FLAC, and a table of transcripts and speakers.

    It is written once, into jaxdist's cache, and needs about as much space as LibriSpeech itself.

    Args:
      name: the name of the data set; see `jd.data.tfds.load`.
      part: the split in the syntax of TFDS.
      data_dir: the folder of all data sets. None means `TFDS_DATA_DIR`, or `~/tensorflow_datasets`.

    Raises:
      Refused: it is not prepared (the message has the command), or it has no speech.
    """
    path = tfds.find(name, data_dir=data_dir)
    released = path / FOLDER / quote(str(part), safe="")  # where releases up to 0.4 wrote
    if not paths.is_remote(path) and os.path.isdir(released):
        return released
    prepared = Folder(path, name)
    folder = prepared.cache / "sounds" / make_key(part)
    if folder.is_dir():
        return folder
    from jaxdist.data.tfds_reading import description  # importing TFDS takes seconds

    source = description.open_source(prepared, part)
    features: Any = source.dataset_info.features
    sound, text = (next((x for x in names if x in features), None) for names in (SOUNDS, TEXTS))
    if sound is None or text is None:
        raise Refused(
            f"{name} has {', '.join(features)}: expected recordings with texts, as tfds:librispeech has"
        )
    rate = getattr(features[sound], "sample_rate", None)
    rate = rate or description.read_sample_rate(prepared, sound) or 16000
    classes = getattr(features[text], "names", None)
    with paths.explain_os_errors(folder.parent, folder.name):
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as unfinished:
            made = Path(unfinished, "made")
            made.mkdir()
            with (made / TABLE).open("w", encoding="utf-8", newline="") as file:
                table = csv.writer(file, delimiter="\t", quoting=csv.QUOTE_NONE, quotechar=None)
                table.writerow(["file", "text", "speaker"])
                for number in track(range(len(source)), f"unpacking {name}"):
                    example = source[number]
                    samples = np.asarray(example[sound]).astype(np.int16)
                    spoken = classes[example[text]] if classes else example[text].decode()
                    reading.library().write(made / f"{number}.flac", samples, rate)
                    row = [f"{number}.flac", " ".join(spoken.split()), example.get(SPEAKER, "")]
                    table.writerow(row)
            if not folder.is_dir():  # another process may have been faster
                made.rename(folder)
    return folder
