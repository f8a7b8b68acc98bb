"""Hashing of documents: word ids without a vocabulary, and a stable choice of held-out documents.

Joulin et al., Bag of Tricks for Efficient Text Classification, EACL 2017. arXiv:1607.01759
Weinberger et al., Feature Hashing for Large Scale Multitask Learning, ICML 2009. arXiv:0902.2206
"""

import itertools
import re
import zlib
from collections import Counter
from collections.abc import Sequence

import numpy as np

WORD = re.compile(r"\w+(?:['’]\w+)*|[^\w\s]+")


def hashed(texts: Sequence[str], *, buckets: int, length: int) -> np.ndarray:
    """Hashes the words and bigrams of each document to ids below `buckets`.

    Args:
      texts: the texts. Case is ignored; punctuation such as "!!!" and ":)" are words.
      buckets: the number of different ids; different words may share one.
      length: how many words and pairs of a text count: first its words, then its pairs.

    Returns:
      int32 [texts, length] from 1 on, padded with 0.

    >>> hashed(["Good film", "good"], buckets=1 << 16, length=4).tolist()
    [[47895, 16488, 53577, 0], [47895, 0, 0, 0]]
    """
    made = np.zeros((len(texts), length), np.int32)
    for row, text in zip(made, texts, strict=True):
        words = WORD.findall(text.lower())
        pairs = [f"{first} {second}" for first, second in itertools.pairwise(words)]
        codes = [zlib.crc32(x.encode()) % (buckets - 1) + 1 for x in [*words, *pairs][:length]]
        row[: len(codes)] = codes
    return made


def held_out(texts: Sequence[str], source: np.ndarray, *, one_in: int) -> np.ndarray:
    """Selects texts for testing by the hash of each alone, so that equal texts are all in the same part.

    The choice does not depend on other texts, such as those added later, with three exceptions. A text whose
    copies exceed the wanted share stays in training, each source keeps at least one text for training, and a
    small source still contributes one test text.

    Args:
      texts: the texts, or what must stay together, such as the names of their documents. Capitals and the
        number of spaces do not count.
      source: int [texts], where each is from.
      one_in: 5 selects about a fifth of the different texts.

    Returns:
      bool [texts], true for the test texts.

    >>> held_out(["Close", "open", "go", "open", "close "], np.array([0, 0, 0, 1, 1]), one_in=2).tolist()
    [True, False, False, False, True]
    """
    names = [same_text(text) for text in texts]
    ranks = {
        name: (count * one_in > len(names), zlib.crc32(name.encode("utf-8", "replace")), name)
        for name, count in Counter(names).items()
    }
    chosen = {name for name, rank in ranks.items() if not rank[0] and rank[1] * one_in < 1 << 32}
    of_sources: dict[int, set[str]] = {}
    for name, number in zip(names, source.tolist(), strict=True):
        of_sources.setdefault(number, set()).add(name)
    chosen |= {min(members, key=ranks.__getitem__) for members in of_sources.values()}
    chosen -= {max(members, key=ranks.__getitem__) for members in of_sources.values()}
    return np.array([name in chosen for name in names], bool)


def same_text(text: str) -> str:
    """Normalizes the case and the white space of a text.

    >>> same_text("Good  Film ")
    'good film'
    """
    return " ".join(text.casefold().split())
