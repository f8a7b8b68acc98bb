"""Sentiment: how people would rate a text, learned from several sources that keep their texts."""

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxdist import data, limits
from jaxdist.errors import Refused
from jaxdist.execution.loss.mixed_precision import keep_targets
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Direction, Evaluation, Task
from jaxdist.tasks.language_modeling import text_models
from jaxdist.tasks.sentiment_analysis import rated_texts
from jaxdist.tasks.sentiment_analysis.rated_texts import RatedTexts
from jaxdist.tasks.stored_runs import support_stored_runs
from jaxdist.tasks.tables.label import Label
from jaxdist.tasks.tables.predicting import Model
from jaxdist.type_aliases import Params
from jaxdist.utils.arguments import check_count

SHOWN = 12  # held-out texts in the samples


@support_stored_runs
def sentiment(
    file: Any = None,
    *,
    text: str = "text",
    label: str = "label",
    by: str | None = None,
    only: Sequence[str] = (),
    workers: int | None = None,
    pretrained: str | os.PathLike[str] | None = None,
    layers: str = "all",
    length: int = 64,
    batch_size: int = 32,
    encoding: str | None = None,
    sheet: str | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    seed: int = 0,
    missing: Sequence[str] = (),
    decimal: str | None = None,
) -> Task:
    """Sentiment analysis and text classification: predicts the rating or the class of a text.

    Without a file of your own the texts are 23,703 sentences from tweets, film reviews, product reviews and
    news, each rated by about twenty people, see `jd.data.rated_texts.vader`. Each source is a worker.

    The evaluation `test` is on a fifth of the texts of each source. For ratings it has `correlation`, the
    Pearson correlation with the human ratings, and `accuracy`: how often a text is on the right side of
    neutral, without those that are neutral. For classes it has `accuracy`. With several sources there are
    also `correlation_tweets`, `accuracy_tweets` and so on. At the end of a run `samples/text.txt` has
    held-out texts with both ratings.

    `jd.tasks.rate_texts(jd.load_model("runs/sentiment"), ["What a film!"])` rates new texts.

    Args:
      file: the source distribution of vaderSentiment; or a table of texts, see `jd.tasks.table`; or
        `"tfds:imdb_reviews"`, or another set of TFDS with `text` and `label`. None means the first, from the
        current folder.
      text: the column of the texts in a table.
      label: the column of the labels: numbers such as stars are ratings, and names are classes.
      by: the column that names the source of each text, or "file"; each source is a worker.
      only: the names of the sources to train on; if empty, all.
      workers: without sources, the number of workers, which get texts at random. None means 1.
      pretrained: the name or the folder of a GPT-2, see `jd.models.load_pretrained`. None means a
        `jd.models.BagOfEmbeddings`, which is trained from scratch.
      layers: `"last"` trains only the new last layer of a pretrained model, `"all"` trains the whole model.
      length: how many words and pairs of words, or tokens, of a text count.
      batch_size: texts per worker and step.
      encoding: the encoding of a table, if it cannot be detected.
      sheet: the sheet to read from a workbook.
      data_dir: the folder of all TFDS data sets.
      seed: the seed of the order of the texts.
      missing: further labels that mark a missing value.
      decimal: the decimal separator of the ratings, if a table is ambiguous.

    Returns:
      A `Task`. Batches are `text`, int32 [workers, batch_size, length], and `label`, float32 or int32.
      `predict` returns ratings in their unit, log-odds of the second of two classes, or logits.

    Raises:
      Refused: the texts or the model cannot be read.
    """
    limits.check(limits.TEXT_LENGTH, check_count("length", length), "length")
    if layers not in ("all", "last") or (layers == "last" and pretrained is None):
        raise Refused(f'layers={layers!r}: write "all", or "last" with a pretrained model')
    read = partial(
        rated_texts.table,
        text=text,
        rating=label,
        by=by,
        encoding=encoding,
        sheet=sheet,
        missing=missing,
        decimal=decimal,
    )
    texts = _only(_read(file, data_dir, read), only)
    if texts.names and workers not in (None, len(texts.names)):
        raise Refused(f"workers={workers}: expected {len(texts.names)}, one for each source")
    classes = len(texts.label.classes)
    outputs = classes if classes > 2 else 1
    model = (
        text_models.bag(outputs, length=length)
        if pretrained is None
        else text_models.pretrained(pretrained, outputs, length=length)
    )
    inputs = text_models.encode(texts.texts, model.inputs)
    examples = {"text": inputs, "label": texts.targets}

    def predict(params: Params, inputs: Any) -> jax.Array:
        return _in_units(model.outputs(params, inputs, None), texts.label)

    @keep_targets("label")
    def loss_fn(params: Params, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        made = model.outputs(params, batch["text"], key)
        return _losses(made, batch["label"], texts.label).mean(), {}

    train = np.flatnonzero(~texts.test)
    shards = (
        [train[texts.source[train] == number] for number in range(len(texts.names))]
        if texts.names
        else [
            train[x]
            for x in data.split.iid(len(train), check_count("workers", workers or 1), seed=seed)
        ]
    )
    return Task(
        init=model.init,
        loss_fn=loss_fn,
        stream=data.Stream(examples, shards, batch_size=batch_size, seed=seed),
        evaluations={"test": _evaluation(predict, examples, texts)},
        check=partial(data.check_batch, classes=classes or None),
        samples=partial(_samples, predict, inputs, texts),
        predict=predict,
        example=inputs[:1],
        metadata={
            "label": texts.label.to_json(),
            "inputs": model.inputs,
            "text": text,
            "workers": [*texts.names],
        },
        frozen=model.body if layers == "last" else (),
        read=texts.read,
        not_private="its vocabulary and its classes come from the records",
    )


def rate_texts(model: Model, texts: Sequence[str]) -> list[dict[str, Any]]:
    """Predicts the ratings of some texts, or their most probable classes.

        jd.tasks.rate_texts(jd.load_model("runs/sentiment"), ["What a film!"])

    Args:
      model: a model trained on a task of `jd.tasks.sentiment`.
      texts: the texts.

    Returns:
      For each text `{"rating": 2.1}`, or `{"label": "positive", "probability": 0.93}`; the first name is that
      of the column of labels.
    """
    inputs = text_models.encode(texts, model.metadata["inputs"])
    return Label.from_json(model.metadata["label"]).predictions(model.predict(inputs))


def _read(file: Any, data_dir: Any, table: Callable[[Any], RatedTexts]) -> RatedTexts:
    name = str(file) if isinstance(file, str | os.PathLike) else ""
    if name.startswith(data.tfds.PREFIX):
        return rated_texts.prepared(name, data_dir=data_dir)
    if file is None or name.endswith(".tar.gz"):
        return rated_texts.vader(file)
    return table(file)


def _only(texts: RatedTexts, sources: Sequence[str]) -> RatedTexts:
    """The texts of some sources."""
    if not sources:
        return texts
    if unknown := [name for name in sources if name not in texts.names]:
        known = ", ".join(texts.names) or "none, for by=None"
        raise Refused(f"there is no source {unknown[0]!r}: expected some of {known}")
    places = np.array([sources.index(x) if x in sources else -1 for x in texts.names], np.int32)
    some = texts._replace(names=tuple(sources), source=places[texts.source])
    return some.take(np.flatnonzero(some.source >= 0))


def _in_units(outputs: jax.Array, label: Label) -> jax.Array:
    """The outputs of a model as `Task.predict` returns them."""
    if len(label.classes) > 2:
        return outputs
    return outputs[:, 0] if label.classes else outputs[:, 0] * label.deviation + label.mean


def _losses(outputs: jax.Array, targets: jax.Array, label: Label) -> jax.Array:
    """The loss of each text: the square of the error in standard deviations, or the cross-entropy."""
    if not label.classes:
        return (outputs[:, 0] - (targets - label.mean) / label.deviation) ** 2
    if len(label.classes) == 2:
        return optax.sigmoid_binary_cross_entropy(outputs[:, 0], targets.astype(outputs.dtype))
    return optax.softmax_cross_entropy_with_integer_labels(outputs, targets)


def _evaluation(
    predict: Callable[[Params, Any], jax.Array], examples: Mapping[str, Any], texts: RatedTexts
) -> Evaluation:
    """The metrics on the held-out texts, of all sources together and of each."""
    rows = np.flatnonzero(texts.test)
    if not len(rows):
        raise Refused(f"{len(texts.texts)} texts are too few: expected some for testing")
    several = len(texts.names) > 1
    held_out = {**examples, "source": texts.source}
    if several:
        shares = [rows[texts.source[rows] == number] for number in range(len(texts.names))]
        held_out = data.deal(held_out, shares)
    else:
        held_out = {name: x[rows] for name, x in held_out.items()}
        held_out["weight"] = np.ones(len(rows), np.float32)

    better: dict[str, Direction] = {"accuracy": "higher"}
    if not texts.label.classes:
        better = {"correlation": "higher", **better}

    def measure(params: Params, batch: Any, key: jax.Array) -> dict[str, jax.Array]:
        kept = {name: batch[name] for name in ("label", "source", "weight")}
        return {"predicted": predict(params, batch["text"]), **kept}

    def compute(merged: Any) -> dict[str, float]:
        real = merged["weight"] > 0
        made, label, source = (merged[name][real] for name in ("predicted", "label", "source"))
        whole = metrics(made, label, texts)
        for number in np.unique(source).tolist() if several else ():
            of_one = metrics(made[source == number], label[source == number], texts)
            whole |= {f"{name}_{texts.names[number]}": x for name, x in of_one.items()}
        return whole

    return Evaluation(
        evaluation.batched(held_out, 256, axis=int(several)),
        measure,
        compute,
        merge="stack",
        per_worker=several,
        better=better,
    )


def metrics(predicted: np.ndarray, label: np.ndarray, texts: RatedTexts) -> dict[str, float]:
    """The metrics of some predictions, see `sentiment`.

    Args:
      predicted: as `Task.predict` returns them.
      label: the human ratings, or the indices of the classes.
      texts: the data set, which says whether the labels are ratings or classes.
    """
    is_valid = ~np.isnan(predicted).any(tuple(range(1, predicted.ndim)))
    if texts.label.classes:
        guess = predicted > 0 if predicted.ndim == 1 else predicted.argmax(-1)
        return {"accuracy": float((is_valid & (guess == label)).mean())}
    clear = label != texts.neutral
    right = is_valid & ((predicted > texts.neutral) == (label > texts.neutral))
    varied = len(label) > 1 and label.std() > 0 and predicted.std() > 0
    return {
        "correlation": float(np.corrcoef(predicted, label)[0, 1]) if varied else np.nan,
        "accuracy": float(right[clear].mean()) if clear.any() else np.nan,
    }


def _samples(
    predict: Callable[[Params, Any], jax.Array],
    inputs: np.ndarray,
    texts: RatedTexts,
    params: Params,
    key: jax.Array,
) -> dict[str, str]:
    """Held-out texts with their human ratings and the model's predictions."""
    rows = np.flatnonzero(texts.test)
    count = min(SHOWN, len(rows))
    rows = rows[(2 * np.arange(count) + 1) * len(rows) // (2 * count)]
    made = texts.label.predictions(jax.jit(predict)(params, jnp.asarray(inputs[rows])))
    lines = []
    for row, prediction in zip(rows.tolist(), made, strict=True):
        people, model = texts.targets[row], prediction[texts.label.name]
        if texts.label.classes:
            ratings = f"{texts.label.classes[int(people)]}, model {model}"
        else:
            ratings = f"{people:+.1f}, model {model:+.1f}"
        lines.append(f"people {ratings}: {texts.texts[row][:200]}")
    return {"text": "\n".join(lines) + "\n"}
