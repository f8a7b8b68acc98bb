"""Language modeling: a model learns to continue a text or to answer in a chat."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax.core import FrozenDict

from jaxdist import data
from jaxdist.arguments import is_count
from jaxdist.errors import Refused
from jaxdist.fields.text import chats, corpus, language_models
from jaxdist.fields.text.chat_templates import PLAIN
from jaxdist.fields.text.documents import find
from jaxdist.fields.text.language_models import LanguageModel
from jaxdist.fields.text.row_stream import Arrays, RowStream
from jaxdist.fields.text.text_samples import BYTES, continued, written
from jaxdist.fields.text.tokens import plain_copy
from jaxdist.models import GPT, Llama, pretrained
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Task
from jaxdist.tasks.perplexity import perplexity
from jaxdist.type_aliases import StrPath

SMALL = GPT(vocabulary=BYTES, context=64, layers=2, heads=4, width=128)
# The most logits in an evaluation batch, 256 MB. GPT-2's vocabulary has 50,257 for each token.
LOGITS = 1 << 26
# Its tokens show how a tokenizer treats case, accents, digits and white space.
PROBE = "The caf\u00e9 isn't OPEN  until 10:45,\n\tand the sites don't know it."
CONTEXT = 2048  # the default for a `Llama`, whose own context may be 131,072


class Data(NamedTuple):
    """The data of the task.

    Attributes:
      stream: the training batches.
      test: the held-out rows.
      tokenizer: the one to store with the model.
      is_bytes: whether the tokens are the bytes of a text.
      separators: the tokens with which a document begins.
      read: log messages that describe what was read.
    """

    stream: Any
    test: Arrays
    tokenizer: Any
    is_bytes: bool
    separators: tuple[int, ...] = ()
    read: Sequence[str] = ()


def text(
    workers: int,
    *,
    model: Any = SMALL,
    batch_size: int = 8,
    file: StrPath | Sequence[StrPath] | None = None,
    paragraphs: bool = False,
    seed: int = 0,
    tokenizer: Any = None,
    params: Any = None,
    lora_rank: int = 0,
    context: int | None = None,
    test_windows: int | None = None,
    encoding: str | None = None,
    cache: StrPath | None = None,
    tokens: StrPath | Sequence[StrPath] | Mapping[Any, float] | None = None,
    held_out: StrPath | Sequence[StrPath] | None = None,
    end_token: int | None = None,
    forward: Callable[..., Any] | None = None,
    sites: int = 1,
    frozen_dtype: Any = None,
    lora_alpha: float | None = None,
    lora_layers: Sequence[str] | None = None,
    base_model: str | None = None,
) -> Task:
    """Predicts the next token of texts, chats or token shards; by default the bytes of Python's reference.

    The loss is the mean cross entropy in nats over all tokens of a step that count, however they fall on
    workers and microbatches. The evaluation `test` has the `perplexity` of held-out data, the exponential of
    the loss: as if the model chose among this many equally likely tokens. With `params` there is also
    `perplexity_before`, that of these very parameters. A `GPT` on bytes has `bits_per_byte` instead, of
    which a model that knows nothing needs 8. At the end of a run the model writes a text into `samples/`.

    To fine-tune a model, pass what `jd.models.load_pretrained` returns: `model`, `params` and `tokenizer`.

    A `.jsonl` file whose lines have `messages` holds chats. They are rendered with `tokenizer.chat_template`,
    or with a plain template if there is none, and packed into rows. Only the assistant's tokens count.

    The documents and chats of a row do not attend to each other. There are two exceptions: a `GPT` on text
    files, unless `end_token`, `held_out` or `sites` is given; and texts for a model that takes neither a mask
    nor segments. Such a model gets one chat in each row.

    Args:
      workers: the number of workers that share the training data, at random.
      model: a `jd.models.Llama` or `jd.models.GPT`, whose logits are computed in tiles; the default is a GPT
        of 437,760 parameters. Or any other model that maps tokens [batch, length] to logits: a module of
        Flax Linen, NNX or Equinox, a function `model(key)` that makes a module of NNX or Equinox, or with
        `params` a function `model(params, tokens)`. It gets further arguments as `forward` does, and may
        return a tuple that begins with the logits.
      batch_size: rows per worker and step.
      file: the path of a text or of chats, a pattern, or several of these. None means the Python language
        reference, which depends on the version of Python (see `jd.data.text.load`).
      paragraphs: train on single paragraphs, which are padded to whole windows, instead of windows that run
        through the text. Each byte has the same weight then, for any number of workers and microbatches
        (`jd.data.mask_weights`). These weights need four times the memory of the text.
      seed: the seed of the split and of the order of the rows.
      tokenizer: a `tokenizers.Tokenizer`, or a tokenizer of transformers; the files may then be larger than
        memory. None means that texts are read as bytes.
      params: the parameters to start from. None means random ones. If they have LoRA matrices, as after
        `load_pretrained(name, adapter=...)`, only these are trained.
      lora_rank: if at least 1, only LoRA matrices of this rank are trained, and the model's own weights are
        frozen; see `jd.models.lora`. The parameters are then `{"base": params, "lora": matrices}`.
      context: the number of tokens that a row predicts. None means the model's context, for a `Llama` at
        most 2,048.
      test_windows: how many held-out rows to evaluate, evenly spread. None means all, but at most 1,024
        except for a `GPT` on text files.
      encoding: the encoding of files that are tokenized, see `jd.data.text.load`.
      cache: the folder for the tokens, see `jd.data.text.load`.
      tokens: instead of `file`, the path or the pattern of token shards, as nanoGPT, llm.c or `numpy.save`
        write them. They are mapped into memory, and a process reads only its own rows. A dict mixes several
        patterns by weights: `{"web_*.bin": 0.8, "code_*.bin": 0.2}`.
      held_out: the files for the evaluation, of the same kind as those for training. None means one chat in
        ten, or the last tenth of the windows, but at most 1,024 of them except for a `GPT` on text files.
      end_token: the token between two documents. None means that of the tokenizer, or for `tokens` without a
        tokenizer the model's `eos_token_id`.
      forward: `forward(params, tokens, ...)` -> the logits, where `params` may be a module. It gets those of
        these arguments that it names: `positions` or `position_ids`, which restart in each document;
        `segments` or `segment_ids`, which number the documents from 1; `mask` or `attention_mask`, bool
        [batch, length, length] and causal; `cache`, which is None; and `key`, which is None outside of
        training.
      sites: the number of sites of a `jd.Joint` if each has its own files. The workers of a site then share
        all of that site's data.
      frozen_dtype: the dtype in which LoRA keeps the frozen weights, such as `"bfloat16"`. None means that of
        `params`. A `GPT` or `Llama` without a `dtype` still computes in float32. Pass the same dtype to
        `load_pretrained`, so that no wider copy is made.
      lora_alpha: LoRA's update is scaled by `lora_alpha / lora_rank`. None means twice the rank.
      lora_layers: the layers that get LoRA, by their names in the model or, for a `Llama` or `GPT`, in PEFT:
        `["q_proj", "v_proj"]`. None means all dense layers.
      base_model: the name or folder of the pretrained model, which an exported LoRA adapter refers to.

    Returns:
      A `Task`. Batches have `tokens`, integers [workers, batch_size, context + 1]; for a `GPT` on bytes their
      name is `bytes`. Chats and paragraphs also have `weight`, float32 [workers, batch_size, context], and
      chats have `segments` of that shape.

    Raises:
      Refused: the model has fewer tokens than the data, or a file cannot be read, is damaged or is too short.
        The message names the file and the place. A token of a shard is checked when it is read.

    Example:
      >>> task = text(4)
      >>> task.stream.batch(0)["bytes"].shape
      (4, 8, 65)
    """
    size = _context(model, context)
    language_models.check_params(params)
    adapter = language_models.Lora(lora_rank, frozen_dtype, lora_alpha, lora_layers)
    if forward is None or adapter != language_models.Lora():  # a `forward` may apply LoRA itself
        adapter = language_models.checked_lora(adapter, model, params)
    if frozen_dtype is not None and isinstance(model, GPT | Llama) and model.dtype is None:
        model = model.clone(dtype=jnp.float32)
    if isinstance(model, GPT | Llama) and forward is None:
        network = language_models.of_decoder(model, params, context=size, adapter=adapter)
    else:
        network = language_models.of_any(
            model, params, forward=forward, context=size, adapter=adapter
        )
    if tokens is not None and file is not None:
        raise Refused(f"file={file!r} and tokens={tokens!r}: expected one of them")
    if tokens is None:
        _check_vocabulary(model, network.vocabulary, tokenizer, is_trained=params is not None)
    how = corpus.Reading(size, network.vocabulary, tokenizer, held_out, encoding, cache)
    order = {"workers": workers, "batch_size": batch_size, "seed": seed}
    is_gpt = isinstance(model, GPT)
    # GPT runs of earlier releases must keep their batches.
    is_plain = tokens is None and held_out is None and end_token is None and sites == 1
    files = [] if file is None or (is_gpt and is_plain and tokenizer is None) else find(file)
    has_chats = any(chats.holds_chats(x, encoding=encoding, prefers_text=is_gpt) for x in files[:1])
    if paragraphs and (has_chats or not is_plain):
        raise Refused(
            "paragraphs=True is for the bytes of a text, without held_out, end_token and sites"
        )
    if paragraphs or (is_gpt and is_plain and not has_chats):
        loaded = _windows(file, how, paragraphs=paragraphs, test_windows=test_windows, **order)
    else:
        if tokens is not None:
            read = corpus.of_shards(tokens, how, ends=_ends(model))
        else:
            read = (
                corpus.of_chats(files, how, packs=network.separates)
                if has_chats
                else corpus.of_text(file, how)
            )
        stream = RowStream(sources=read.train, weights=read.weights, sites=sites, **order)
        test = corpus.held_out_rows(read, test_windows)
        is_bytes = tokenizer is None and tokens is None
        loaded = Data(stream, test, read.tokenizer, is_bytes, read.separators, read.read)
        loaded = (
            loaded
            if has_chats
            else _separated(loaded, network, end_token, tells=tokens is not None)
        )
    task = _task(
        _ending(model, end_token), network, loaded, batch_size, is_trained=params is not None
    )
    named = pretrained.peft.about_base(base_model, frozen_dtype)
    return (
        task._replace(frozen=("base",), metadata={**task.metadata, **named})
        if adapter.rank
        else task
    )


def _task(
    model: Any, network: LanguageModel, loaded: Data, batch_size: int, *, is_trained: bool
) -> Task:
    unit = "bytes" if "bytes" in loaded.test else "tokens"
    size, tokenizer = loaded.test[unit].shape[1] - 1, loaded.tokenizer

    def predict(params: Any, tokens: jax.Array) -> Any:
        return network.logits(params, tokens, None, None)

    def samples(params: Any, key: jax.Array) -> dict[str, str]:
        if loaded.is_bytes:
            return {"text": written(predict, params, key, context=size, length=min(4 * size, 1024))}
        return {
            "text": continued(model, predict, params, key, test=loaded.test, tokenizer=tokenizer)
        }

    def losses(params: Any, batch: Any, key: jax.Array | None = None) -> jax.Array:
        """The mean cross entropy of each row, in nats."""
        tokens, segments = batch[unit].astype(jnp.int32), batch.get("segments")
        if loaded.separators:
            begins = jnp.isin(tokens[:, :-1], np.array(loaded.separators, np.int32))
            segments = 1 + jnp.cumsum(begins, axis=1, dtype=jnp.int32)
        of_each = network.losses(params, tokens[:, :-1], segments, key, tokens[:, 1:])
        return (of_each * jnp.asarray(batch.get("weight", 1.0), of_each.dtype)).mean(-1)

    def bits(params: Any, batch: Any) -> dict[str, jax.Array]:
        return {"bits_per_byte": losses(params, batch) / np.log(2)}

    if loaded.is_bytes and isinstance(model, GPT):
        test = evaluation.mean(bits, loaded.test, better="lower", batch_size=64)
    else:
        rows = min(max(1, LOGITS // (size * network.vocabulary)), len(loaded.test[unit]))
        rows = rows if isinstance(model, GPT) else min(rows, 64)
        before = partial(network.init, jax.random.key(0)) if is_trained else None
        test = perplexity(losses, loaded.test, batch_size=rows, before=before)
    is_known = isinstance(model, Llama) or (isinstance(model, GPT) and not loaded.is_bytes)
    return Task(
        init=network.init,
        loss_fn=lambda params, batch, key: (losses(params, batch, key).mean(), {}),
        stream=loaded.stream,
        evaluations={"test": test._replace(training_batch_size=batch_size)},
        samples=samples,
        predict=predict,
        example=loaded.test[unit][:1, :-1].astype(np.int32),
        metadata=pretrained.about(model, tokenizer) if is_known else {},
        read=loaded.read,
        meaning=_meaning(loaded, network.vocabulary),
        tokens_per_example=size if isinstance(loaded.stream, RowStream) else 0,
    )


def meaning_of(tokenizer: Any) -> dict[str, Any]:
    """`Task.meaning` of a tokenizer, or of bytes; its file differs between versions of the package."""
    if tokenizer is None:
        return {"vocabulary": "bytes"}
    plain = getattr(tokenizer, "backend_tokenizer", tokenizer)
    return {"vocabulary": plain.get_vocab(), "tokenization": plain.encode(PROBE).ids}


def _meaning(loaded: Data, vocabulary: int) -> dict[str, Any]:
    if loaded.tokenizer is None and not loaded.is_bytes:
        return {"vocabulary": f"{vocabulary} tokens of an unknown tokenizer"}
    # A site with texts has the model's template too, and may train with one that has chats.
    template = getattr(loaded.tokenizer, "chat_template", None) or PLAIN
    return meaning_of(loaded.tokenizer) | ({} if template == PLAIN else {"chat template": template})


def _windows(
    file: Any,
    how: corpus.Reading,
    *,
    paragraphs: bool,
    test_windows: int | None,
    workers: int,
    batch_size: int,
    seed: int,
) -> Data:
    """The windows or paragraphs of a text, of which each worker has a fixed share."""
    options = {"tokenizer": how.tokenizer, "encoding": how.encoding, "cache": how.cache}
    loaded = data.text.load(file, context=how.context, paragraphs=paragraphs, **options)

    def arrays(windows: np.ndarray) -> Arrays:
        # Normalized over the whole data set, so that no worker needs the batches of the others.
        weights = {"weight": data.mask_weights(windows[:, 1:] != 0)} if paragraphs else {}
        return {"bytes" if how.tokenizer is None else "tokens": windows, **weights}

    shares = data.split.iid(len(loaded.train), workers, seed=seed)
    stream = data.Stream(arrays(loaded.train), shares, batch_size=batch_size, seed=seed)
    return Data(
        stream, arrays(spread(loaded.test, test_windows)), how.tokenizer, how.tokenizer is None
    )


def _separated(loaded: Data, network: LanguageModel, end_token: int | None, *, tells: bool) -> Data:
    """Sets the tokens that separate documents, and logs them; with `tells`, also if there are none."""
    if end_token is not None and not (
        is_count(end_token, least=0) and end_token < network.vocabulary
    ):
        raise Refused(
            f"end_token={end_token!r}: expected a token from 0 to {network.vocabulary - 1}"
        )
    ends = tuple(sorted(loaded.separators)) if end_token is None else (int(end_token),)
    if ends and network.separates:
        line = f"documents are split at token {' and '.join(map(str, ends))}, and do not attend to each other"
    elif ends:
        ends, line = (
            (),
            "documents attend to each other, because the model takes neither mask nor segments",
        )
    elif tells:
        line = "no token is known to end a document, so all attend to each other; GPT-2 has end_token=50256"
    else:
        return loaded
    return loaded._replace(separators=ends, read=[*loaded.read, line])


def _ending(model: Any, end_token: int | None) -> Any:
    """The model to export: if it has no end token, it gets the one that separates the documents."""
    if end_token is None or not isinstance(model, GPT | Llama):
        return model
    known = {name: x for name, x in model.special_tokens.items() if x is not None}
    return model.clone(special_tokens=FrozenDict({"eos_token_id": int(end_token), **known}))


def _ends(model: Any) -> tuple[int, ...]:
    end: Any = (
        model.special_tokens.get("eos_token_id", ()) if isinstance(model, GPT | Llama) else ()
    )
    return end if isinstance(end, tuple) else (end,)


def _context(model: Any, context: int | None) -> int:
    """The number of tokens that a row predicts."""
    most = model.context if isinstance(model, GPT | Llama) else None
    if context is None:
        if most is None:
            raise Refused(
                f"the model is a {type(model).__name__}: expected a jd.models.GPT or jd.models.Llama, or for "
                "any other model the length of its inputs; write context=1024"
            )
        return min(most, CONTEXT) if isinstance(model, Llama) else most
    if not is_count(context):
        raise Refused(
            f"context={context!r}: expected a positive number of tokens; write context=128"
        )
    if most is not None and context > most:
        raise Refused(f"context={context}: expected at most {most}, that of the model")
    return int(context)


def _check_vocabulary(model: Any, vocabulary: int, tokenizer: Any, *, is_trained: bool) -> None:
    """Rejects a model that does not fit the tokens of a text."""
    has_learned = is_trained and getattr(model, "special_tokens", None) and vocabulary > BYTES
    if tokenizer is None and has_learned:
        raise Refused(
            f"the model has learned {vocabulary} tokens, and would get bytes: expected a tokenizer; "
            'write tokenizer=tokenizers.Tokenizer.from_file("tokenizer.json")'
        )
    known = BYTES if tokenizer is None else max(plain_copy(tokenizer).get_vocab().values()) + 1
    if vocabulary < known:
        what = "byte" if tokenizer is None else "token of the tokenizer"
        name = f"jd.models.{type(model).__name__}" if isinstance(model, GPT | Llama) else "Model"
        raise Refused(
            f"the model has vocabulary={vocabulary}: expected a token for every {what}; write "
            f"{name}(vocabulary={known}, ...)"
        )


def spread(windows: np.ndarray, count: int | None) -> np.ndarray:
    """At most `count` windows, evenly spread over the text; None: all.

    >>> spread(np.arange(10), 3).tolist()
    [0, 3, 6]
    """
    if count is None or count >= len(windows):
        return windows
    if count < 1:
        raise Refused(f"test_windows={count}: expected one or more; write test_windows=64")
    return windows[np.arange(count) * len(windows) // count]
