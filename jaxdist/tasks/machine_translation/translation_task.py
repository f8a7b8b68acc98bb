"""Translation into several languages by one model, learned from workers that each have one language."""

import itertools
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import data, limits
from jaxdist.data.randomness import generator
from jaxdist.errors import Refused
from jaxdist.tasks.base import Task
from jaxdist.tasks.language_modeling import subwords
from jaxdist.tasks.language_modeling.placeholders import MARKS
from jaxdist.tasks.language_modeling.subwords import END, Subwords
from jaxdist.tasks.machine_translation import held_out_translations, parallel_texts
from jaxdist.tasks.machine_translation.beam_search import beam_search
from jaxdist.tasks.machine_translation.encoder_decoder import EncoderDecoder
from jaxdist.tasks.machine_translation.parallel_texts import words
from jaxdist.tasks.stored_runs import support_stored_runs
from jaxdist.tasks.tables.predicting import Model
from jaxdist.type_aliases import Params, StrPath
from jaxdist.utils.arguments import check_count


@support_stored_runs
def translation(
    file: StrPath | Sequence[StrPath] | None = None,
    *,
    languages: Sequence[str] = ("de", "es", "fr", "it"),
    source: str = "en",
    only: Sequence[str] = (),
    workers: int | None = None,
    vocabulary: int = 2000,
    length: int = 12,
    layers: int = 2,
    width: int = 128,
    dropout: float = 0.1,
    smoothing: float = 0.1,
    batch_size: int = 2,
    beams: int = 4,
    encoding: str | None = None,
    data_dir: StrPath | None = None,
    seed: int = 0,
    sheet: str | None = None,
) -> Task:
    """Translates short texts into several languages; each language is a worker, and all train one model.

    Without files of your own the texts are those of programs, see `jd.data.parallel_texts.load`: menus and
    messages. Placeholders such as %s and {name}, tags and addresses are copied to the translation unchanged.

    The evaluation `test` has the metric `chrf`, as computed by sacrebleu, from 0 to 100, on texts that no
    worker has seen in any language, and `chrf_de` and so on. At the end of a run `samples/text.txt` has some
    of them.

    `jd.tasks.translate(jd.load_model("runs/translation"), ["Save all"], to="de")` translates new texts.

    The subwords are learned from the training texts of all languages together.

    Args:
      file: see `jd.data.parallel_texts.load`.
      languages: the target languages. The first token of a translation marks its language.
      source: the language of the texts.
      only: the languages to train on, with the same texts for testing as with all; if empty, all.
      workers: with a single language, the number of workers, which get texts at random. None means 1.
      vocabulary: the number of subwords.
      length: texts with more subwords are left out, and translations with more than twice as many.
      layers: the number of layers of the encoder; the decoder has one.
      width: the width of the states of the model; a multiple of 32.
      dropout: see `jd.models.EncoderDecoder`.
      smoothing: label smoothing: the fraction of the probability that is spread over all subwords in the
        loss.
      batch_size: rows per worker and step; each has about six texts.
      beams: the number of beams of the beam search that produces translations.
      encoding: the encoding of tables and text files, if it cannot be detected.
      data_dir: the folder of all TFDS data sets.
      seed: the seed of the order of the texts.
      sheet: the sheet to read from a workbook. None means the one that has these columns.

    Returns:
      A `Task`. Batches are those of `subwords.packed`, and `weight`. `predict` returns the tokens of the
      translations, int32 [texts, length], for `{"source": ..., "language": ...}`.

    Raises:
      Refused: the texts cannot be read, or are too few.
    """
    limits.check(limits.TEXT_LENGTH, length, "length")
    limits.check(limits.LAYERS, layers, "the encoder")
    if unknown := [name for name in only if name not in languages]:
        raise Refused(f"only={unknown[0]!r}: expected some of {', '.join(languages)}")
    texts = parallel_texts.load(
        file, languages, source=source, encoding=encoding, data_dir=data_dir, sheet=sheet
    )
    tested = {words(text) for text in texts.test}
    training = {
        name: {x: y for x, y in pairs.items() if words(x) not in tested}
        for name, pairs in texts.translations.items()
    }
    every = [x for pairs in training.values() for pair in pairs.items() for x in pair]
    known = subwords.learn(every, languages, vocabulary=vocabulary, length=length)
    chosen = [*(only or languages)]
    if len(chosen) > 1 and workers not in (None, len(chosen)):
        raise Refused(f"workers={workers}: expected {len(chosen)}, one for each language")
    model = EncoderDecoder(
        vocabulary=known.tokenizer.get_vocab_size(),
        length=2 * length,
        layers=layers,
        heads=max(width // 32, 1),
        width=width,
        dropout=dropout,
    )
    examples, shards = _examples(known, {name: training[name] for name in chosen})
    if len(chosen) == 1:
        count = check_count("workers", workers or 1)
        shards = data.split.iid(len(examples["source"]), count, seed=seed)

    def init(key: jax.Array) -> Params:
        nothing = jnp.zeros((1, length), jnp.int32)
        return model.init(key, nothing, nothing)["params"]

    def loss_fn(params: Params, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        logits: Any = model.apply(
            {"params": params},
            batch["source"],
            batch["target"][:, :-1],
            source_parts=batch["source_parts"],
            target_parts=batch["target_parts"][:, :-1],
            training=True,
            rngs={"dropout": key},
        )
        losses = _smoothed_losses(logits, batch["target"][:, 1:], smoothing)
        return (batch["weight"] * losses).mean(), {}

    predict = partial(_translated, model, known, beams)
    held_out = held_out_translations.read(texts, known, chosen)
    return Task(
        init=init,
        loss_fn=loss_fn,
        stream=data.Stream(examples, shards, batch_size=batch_size, seed=seed),
        evaluations={"test": held_out_translations.evaluation_of(predict, known, held_out)},
        samples=partial(held_out_translations.samples, predict, known, held_out),
        predict=predict,
        example={"source": held_out.tokens[:1], "language": examples["target"][:1, 0]},
        metadata={"subwords": known.to_json(), "workers": chosen, "text": source},
        not_private="its vocabulary comes from the records",
    )


def translate(model: Model, texts: Sequence[str], *, to: str) -> list[str]:
    """Translates texts with a trained model.

        jd.tasks.translate(jd.load_model("runs/translation"), ["Delete %s files"], to="de")

    Args:
      model: a model trained on a task of `jd.tasks.translation`.
      texts: the texts.
      to: one of the languages that the model has learned.

    Raises:
      Refused: the model has not learned this language, or a text is too long.
    """
    if to not in model.metadata["workers"]:
        raise Refused(f"to={to!r}: expected one of {', '.join(model.metadata['workers'])}")
    known = subwords.from_json(model.metadata["subwords"])
    sources, placeholders = known.sources(texts)
    marks = np.full(len(texts), known.language(to), np.int32)
    tokens = np.asarray(model.predict({"source": sources, "language": marks}))
    return [known.text(*pair) for pair in zip(tokens, placeholders, strict=True)]


def _examples(
    known: Subwords, training: Mapping[str, Mapping[str, str]]
) -> tuple[dict[str, np.ndarray], list[np.ndarray]]:
    """Packs the text pairs into rows. Returns the examples, and the row indices of each language."""
    parts = []
    for name, pairs in training.items():
        short = known.pairs(pairs, name)
        if not short:
            raise Refused(
                f"no text in {name} has at most {known.length} subwords: write a larger length"
            )
        # Neighbors in a catalog are alike, so they are shuffled before they are packed into rows.
        mixed = [short[i] for i in generator(0).permutation(len(short))]
        parts.append(subwords.packed(mixed, 2 * known.length))
    examples = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    numbers = examples["target_parts"]
    # After the end of a text nothing is predicted.
    examples["weight"] = data.mask_weights(
        (numbers[:, 1:] > 0) & (numbers[:, 1:] == numbers[:, :-1])
    )
    ends = np.cumsum([0, *(len(part["source"]) for part in parts)])
    return examples, [np.arange(*pair) for pair in itertools.pairwise(ends)]


def _smoothed_losses(logits: jax.Array, labels: jax.Array, smoothing: float) -> jax.Array:
    """The cross-entropy with label smoothing."""
    right = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    spread = jax.nn.logsumexp(logits, axis=-1) - logits.mean(-1)
    return (1 - smoothing) * right + smoothing * spread


def _translated(
    model: EncoderDecoder, known: Subwords, beams: int, params: Params, inputs: Mapping[str, Any]
) -> jax.Array:
    """The tokens of the translations, int32 [texts, length]."""
    source = inputs["source"]
    apply = partial(model.apply, {"params": params})
    memory: Any = apply(source, method=model.encode)
    of_beams = jax.tree.map(lambda x: jnp.repeat(x, beams, axis=0), memory)

    def step(past: Any, tokens: jax.Array, place: jax.Array) -> Any:
        return apply(tokens, place, of_beams, past, method=model.next_logits)

    marks = known.first_placeholder + jnp.arange(len(MARKS))
    return beam_search(
        step,
        apply(memory, method=model.room),
        inputs["language"],
        length=model.length,
        end=END,
        beams=beams,
        required=(source[:, :, None] == marks[None, None]).any(1),
        first_required=known.first_placeholder,
    )
