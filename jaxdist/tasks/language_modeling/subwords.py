"""A multilingual subword tokenizer, with special tokens for languages and placeholders.

Sennrich et al., Neural Machine Translation of Rare Words with Subword Units, ACL 2016. arXiv:1508.07909
Johnson et al., Google's Multilingual Neural Machine Translation System, TACL 2017. arXiv:1611.04558
"""

import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jaxdist.errors import Refused
from jaxdist.models.pretrained.hub import INSTALL, tokenizer_of
from jaxdist.tasks.language_modeling.placeholders import MARKS, hide, hide_same, show

__all__ = ["Subwords", "from_json", "learn", "packed", "padded"]

# The tokens of a text and of its translation.
Pair = tuple[list[int], list[int]]
NOTHING, END = 0, 1  # the first tokens; then come those of the placeholders and of the languages


class Subwords(NamedTuple):
    """A vocabulary.

    Attributes:
      tokenizer: a `tokenizers.Tokenizer`.
      languages: the target languages.
      length: the largest number of tokens of a text; a translation may have twice as many.
    """

    tokenizer: Any
    languages: tuple[str, ...]
    length: int

    @property
    def first_placeholder(self) -> int:
        """The token of the first placeholder of a text."""
        return END + 1

    def language(self, name: str) -> int:
        """The token that begins a translation into a language."""
        return self.first_placeholder + len(MARKS) + self.languages.index(name)

    def sources(self, texts: Sequence[str]) -> tuple[np.ndarray, list[tuple[str, ...]]]:
        """The tokens of texts to translate, int32 [texts, length], and their placeholders.

        Raises:
          Refused: a text is too long.
        """
        hidden = [hide(text) or ("", ()) for text in texts]
        tokens = self._tokens([text for text, _ in hidden])
        for text, (short, _), row in zip(texts, hidden, tokens, strict=True):
            if len(row) > self.length or (text and not short):
                raise Refused(
                    f"{text[:60]!r} is too long: expected at most {self.length} subwords and "
                    f"{len(MARKS)} placeholders; translate it in parts"
                )
        return padded(tokens, self.length), [placeholders for _, placeholders in hidden]

    def fits(self, text: str) -> bool:
        """Whether a text is short enough."""
        hidden = hide(text)
        return hidden is not None and 0 < len(self._tokens([hidden[0]])[0]) <= self.length

    def pairs(self, texts: Mapping[str, str], language: str) -> list[Pair]:
        """Texts and their translations as tokens.

        A translation begins with the token of its language and ends with `END`. Pairs that are too long, or
        do not have the same placeholders, are left out.
        """
        kept = []
        for text, translated in texts.items():
            hidden = hide(text)
            target = None if hidden is None else hide_same(translated, hidden[1])
            if hidden is not None and target is not None:
                kept.append((hidden[0], target))
        sources, targets = (self._tokens([pair[i] for pair in kept]) for i in (0, 1))
        first = self.language(language)
        return [
            (source, [first, *target, END])
            for source, target in zip(sources, targets, strict=True)
            if 0 < len(source) <= self.length and 0 < len(target) < 2 * self.length
        ]

    def text(self, tokens: Sequence[int] | np.ndarray, placeholders: tuple[str, ...]) -> str:
        """A translation as text, from its tokens up to the end."""
        written = [*itertools.takewhile(lambda token: token != END, map(int, tokens))]
        text = self.tokenizer.decode(written, skip_special_tokens=False)
        return show(text, placeholders).strip()

    def to_json(self) -> dict[str, Any]:
        """The same as a JSON-serializable dict."""
        return {**self._asdict(), "tokenizer": self.tokenizer.to_str()}

    def _tokens(self, texts: Sequence[str]) -> list[list[int]]:
        return [x.ids for x in self.tokenizer.encode_batch_fast([*texts])]


def padded(rows: Sequence[Sequence[int]], length: int) -> np.ndarray:
    """Rows of token ids as int32 [rows, length], with `NOTHING` at their ends."""
    made = np.full((len(rows), length), NOTHING, np.int32)
    for row, numbers in zip(made, rows, strict=True):
        row[: len(numbers)] = numbers
    return made


def packed(pairs: Sequence[Pair], length: int) -> dict[str, np.ndarray]:
    """Several short pairs in each row, so that few positions are empty.

    Args:
      pairs: sources and targets as tokens.
      length: the length of a row of sources, and half the length of a row of targets, which are longer.

    Returns:
      `source`, int32 [rows, length], and `target`, int32 [rows, 2 length + 1]; `source_parts` and
      `target_parts` are the number of the pair in its row, from 1 on.

    Example:
      >>> made = packed([([5, 6], [2, 7, 1]), ([8], [2, 9, 1]), ([5, 8], [2, 7, 1])], 4)
      >>> made["source"].tolist(), made["target_parts"].tolist()
      ([[5, 6, 8, 0], [5, 8, 0, 0]], [[1, 1, 1, 2, 2, 2, 0, 0, 0], [1, 1, 1, 0, 0, 0, 0, 0, 0]])
    """
    rows: list[list[Pair]] = []
    left = (0, 0)
    for source, target in pairs:
        if len(source) > left[0] or len(target) > left[1]:
            rows.append([])
            left = length, 2 * length + 1
        rows[-1].append((source, target))
        left = left[0] - len(source), left[1] - len(target)
    made = {}
    for side, name in enumerate(("source", "target")):
        size = (1 + side) * length + side
        texts = [[pair[side] for pair in row] for row in rows]
        made[name] = padded([[*itertools.chain(*row)] for row in texts], size)
        numbers = [[i for i, text in enumerate(row, 1) for _ in text] for row in texts]
        made[f"{name}_parts"] = padded(numbers, size)
    return made


def learn(
    texts: Iterable[str], languages: Sequence[str], *, vocabulary: int, length: int
) -> Subwords:
    """Learns which sequences of letters are frequent in some texts, by byte-pair encoding.

    Args:
      texts: the texts of all languages.
      languages: the target languages.
      vocabulary: the number of subwords, with 256 for all bytes, so that every text can be encoded.
      length: see `Subwords`.

    Raises:
      Refused: the package tokenizers is not installed.

    Example:
      >>> made = learn(["Save %s files", "%s Dateien speichern"] * 9, ["de"], vocabulary=300, length=8)
      >>> [(source, target)] = made.pairs({"Save %s files": "%s Dateien speichern"}, "de")
      >>> made.text(target[1:], ("%s",))
      '%s Dateien speichern'
    """
    try:
        from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
    except ModuleNotFoundError:
        raise Refused(f"translation needs the package tokenizers: {INSTALL}") from None
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    names = [chr(0xE100 + i) for i in range(2 + len(languages))]
    trainer = trainers.BpeTrainer(
        vocab_size=vocabulary,
        show_progress=False,
        special_tokens=[*names[:2], *MARKS, *names[2:]],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
    )
    hidden = (hide(text) for text in texts)
    tokenizer.train_from_iterator((x[0] for x in hidden if x), trainer)
    return Subwords(tokenizer, tuple(languages), length)


def from_json(made: dict[str, Any]) -> Subwords:
    """Reads what `Subwords.to_json` has written."""
    return Subwords(tokenizer_of(made["tokenizer"]), tuple(made["languages"]), made["length"])
