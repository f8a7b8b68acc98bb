"""Scores the translations of held-out texts against human references.

Popović, chrF: character n-gram F-score for automatic MT evaluation, WMT 2015.
Post, A Call for Clarity in Reporting BLEU Scores, WMT 2018. arXiv:1804.08771
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jaxdist.errors import Refused
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Evaluation
from jaxdist.tasks.language_modeling.subwords import Subwords
from jaxdist.tasks.machine_translation.parallel_texts import ParallelTexts
from jaxdist.type_aliases import Params

SHOWN = 10  # The number of texts in the samples.


class HeldOut(NamedTuple):
    """The texts for testing.

    Attributes:
      texts: those that are short enough.
      tokens: int32 [texts, length].
      placeholders: the placeholders of each text.
      references: the human translations, for each language.
    """

    texts: list[str]
    tokens: np.ndarray
    placeholders: list[tuple[str, ...]]
    references: dict[str, list[str]]


def read(parallel: ParallelTexts, known: Subwords, languages: Sequence[str]) -> HeldOut:
    """The held-out texts that are short enough, with their translations into some languages.

    Raises:
      Refused: there are none.
    """
    texts = [text for text in parallel.test if known.fits(text)]
    if not texts:
        raise Refused(
            "no text for testing: expected ten or more short texts that have a translation into "
            f"{', '.join(parallel.translations)}"
        )
    references = {x: [parallel.translations[x][text] for text in texts] for x in languages}
    return HeldOut(texts, *known.sources(texts), references)


def evaluation_of(
    predict: Callable[[Params, Any], jax.Array], known: Subwords, held_out: HeldOut
) -> Evaluation:
    """The quality of the translations into each language."""
    try:
        import sacrebleu
    except ModuleNotFoundError:
        raise Refused(
            "sacrebleu, which scores translations, is missing: run pip install 'jaxdist[translation]'"
        ) from None
    names, count = [*held_out.references], len(held_out.texts)
    marks = np.array([known.language(name) for name in names], np.int32)
    examples = {
        "source": np.broadcast_to(held_out.tokens, (len(names), *held_out.tokens.shape)),
        "language": np.broadcast_to(marks[:, None], (len(names), count)),
        "text": np.broadcast_to(np.arange(count, dtype=np.int32), (len(names), count)),
    }
    several = len(names) > 1

    def measure(params: Params, batch: Any, key: jax.Array) -> dict[str, jax.Array]:
        return {
            "tokens": predict(params, batch),
            "language": batch["language"],
            "text": batch["text"],
        }

    def compute(merged: Any) -> dict[str, float]:
        scores = {}
        for name, mark in zip(names, marks, strict=True):
            rows = np.flatnonzero(merged["language"] == mark)
            if not len(rows):  # This language belongs to another worker.
                continue
            numbers = merged["text"][rows].tolist()
            written = [
                known.text(tokens, held_out.placeholders[i])
                for tokens, i in zip(map(merged["tokens"].__getitem__, rows), numbers, strict=True)
            ]
            by_people = [held_out.references[name][i] for i in numbers]
            scores[name] = sacrebleu.corpus_chrf(written, [by_people]).score
        whole = {"chrf": float(np.mean([*scores.values()]))}
        return whole | ({f"chrf_{x}": score for x, score in scores.items()} if several else {})

    return Evaluation(
        evaluation.batched(
            examples if several else {name: x[0] for name, x in examples.items()},
            axis=int(several),
        ),
        measure,
        compute,
        merge="stack",
        per_worker=several,
        better={"chrf": "higher"},
    )


def samples(
    predict: Callable[[Params, Any], jax.Array],
    known: Subwords,
    held_out: HeldOut,
    params: Params,
    key: jax.Array,
) -> dict[str, str]:
    """Held-out texts with the model's translations and the human ones."""
    count = min(SHOWN, len(held_out.texts))
    rows = np.arange(count) * len(held_out.texts) // count
    lines = [[held_out.texts[i]] for i in rows.tolist()]
    for name, by_people in held_out.references.items():
        marks = np.full(count, known.language(name), np.int32)
        tokens = jax.jit(predict)(params, {"source": held_out.tokens[rows], "language": marks})
        for line, row, written in zip(lines, rows.tolist(), np.asarray(tokens), strict=True):
            text = known.text(written, held_out.placeholders[row])
            line.append(f"  {name}: {text} (people: {by_people[row]})")
    return {"text": "\n".join("\n".join(line) for line in lines) + "\n"}
