"""Converts transcripts to character ids and back, for connectionist temporal classification (CTC)."""

import unicodedata

import numpy as np

# The classes of a frame besides letters: the CTC blank, and the end of a recording.
BLANK, END = 0, 1
FIRST_LETTER = 2


def normalized(text: str) -> str:
    """Keeps what can be heard of a text: lowercase letters, digits, apostrophes and single spaces.

    >>> normalized("Press “1”, or say:  I’m  done!")
    "press 1 or say i'm done"
    """
    text = unicodedata.normalize("NFC", text).lower().replace("’", "'")
    heard = "".join(x if x == "'" or unicodedata.category(x)[0] in "LMN" else " " for x in text)
    return " ".join(word for each in heard.split() if (word := each.strip("'")))


def encoded(text: str, letters: str) -> np.ndarray:
    """Encodes a text as character ids. Characters that are not in `letters` are dropped.

    >>> encoded("abba", "ab").tolist()
    [2, 3, 3, 2]
    """
    return np.array([FIRST_LETTER + letters.index(x) for x in text if x in letters], np.int32)


def spelled(text: np.ndarray, letters: str) -> list[str]:
    """Converts the character ids of a window to one text per recording, splitting at `END`.

    >>> spelled(np.array([2, 3, 3, 1, 2, 1, 0, 0]), "ab")
    ['abb', 'a']
    """
    ends = np.flatnonzero(text == END)
    return [
        "".join(letters[x - FIRST_LETTER] for x in part if x >= FIRST_LETTER)
        for part in np.split(text, ends + 1)[: len(ends)]
    ]


def decoded(frames: np.ndarray, letters: str) -> list[str]:
    """Greedy CTC decoding: returns the transcript of each recording in a window.

    Args:
      frames: the most likely class of each frame, integers [frames]; a recording ends where they are `END`.
      letters: the model's alphabet, in the order of its classes.

    >>> decoded(np.array([2, 2, 0, 2, 3, 1, 3, 1, 1]), "ab")
    ['aab', 'b']
    """
    changes = frames[np.flatnonzero(np.diff(frames, prepend=-1))]
    return [" ".join(text.split()) for text in spelled(changes, letters)]
