"""The voice prompts of the Asterisk telephone system, which Debian packages with one speaker per language."""

import gzip
import re
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from jaxdist.errors import Refused
from jaxdist.tasks.speech_recognition.sounds.recordings import Recordings
from jaxdist.tasks.speech_recognition.sounds.texts import normalized

VOICES = {
    "en": "en_US_f_Allison",
    "es": "es_MX_f_Allison",
    "fr": "fr_CA_f_June",
    "it": "it_IT_m_Carlo",
    "ru": "ru_RU_f_IvrvoiceRU",
}
TEXTS = "usr/share/doc/asterisk-core-sounds-{0}/core-sounds-{0}.txt.gz"
SILENCE = "silence/"  # Recordings of silence, whose transcripts give their length.
SOUNDS = "usr/share/asterisk/sounds"


def asterisk(languages: Sequence[str] = ("en",), *, root: Path = Path("/")) -> Recordings:
    """About 550 recordings and 25 minutes of a professional speaker for each language, at 8 kHz.

    Numbers are spelled as in the recordings of single digits; recordings with other numbers or with tones
    or silence are left out.

    Args:
      languages: some of en, es, fr, it and ru. Each is a voice of the result.
      root: the folder in which the packages are installed.

    Raises:
      Refused: there is no such language, or its package is not installed; the message has the command.

    Sources:
      Debian's `asterisk-core-sounds-en-wav` and the packages for the other languages. Speakers: Allison Smith
      (en, es), June Wallack (fr), all CC BY-SA 3.0; Carlo Flora (it) and Maxim Topal (ru), CC BY 3.0.
    """
    files: list[Path] = []
    texts: list[str] = []
    voices: list[int] = []
    for voice, language in enumerate(languages):
        for file, text in _of_language(language, root):
            files.append(file)
            texts.append(text)
            voices.append(voice)
    return Recordings(files, texts, np.array(voices, np.int32), [*languages])


def _of_language(language: str, root: Path) -> list[tuple[Path, str]]:
    if language not in VOICES:
        raise Refused(f"language {language!r}: expected some of {', '.join(VOICES)}")
    folder, package = root / SOUNDS / VOICES[language], f"asterisk-core-sounds-{language}"
    sounds = {
        file.relative_to(folder).with_suffix("").as_posix(): file
        for ending in ("gsm", "wav")  # The latter has the higher quality, and wins.
        for file in sorted(folder.rglob(f"*.{ending}"))
    }
    if not sounds:
        raise Refused(f"{folder} has no audio files: run apt-get install {package}-wav")
    catalogue = root / TEXTS.format(language)
    if not catalogue.exists():
        raise Refused(
            f"{catalogue} is missing, as it is in small container images without documentation: run apt-get "
            f"download {package} && dpkg -x {package}_*.deb /"
        )
    texts = _texts(gzip.decompress(catalogue.read_bytes()).decode("utf-8-sig"))
    return [(file, texts[name]) for name, file in sounds.items() if texts.get(name)]


def _texts(catalogue: str) -> dict[str, str]:
    """The transcript of each recording. The lines look like `digits/1: one` and `beep: [a tone]`.

    >>> _texts("; comment\\ndigits/1: one\\nmenu: Press 1.\\nbeep: [tone]\\ncall: Dial 500.")
    {'digits/1': 'one', 'menu': 'press one'}
    """
    lines = (
        line.partition(":")
        for line in catalogue.splitlines()
        if not line.startswith((";", SILENCE))
    )
    spoken = {name.strip(): text for name, _, text in lines if not re.search(r"[\[<]", text)}
    spelled = {
        name: re.sub(r"\d+", lambda number: f" {spoken.get(f'digits/{number[0]}', '0')} ", text)
        for name, text in spoken.items()
    }
    return {
        name: normalized(text)
        for name, text in spelled.items()
        if normalized(text) and not re.search(r"\d", text)
    }
