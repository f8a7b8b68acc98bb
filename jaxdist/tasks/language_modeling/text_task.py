"""Language modeling: a model learns to continue a text or to answer in a chat."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn

from jaxdist.data.global_streams import GlobalBatches
from jaxdist.data.record_stream import RecordStream
from jaxdist.errors import Refused
from jaxdist.models import GPT, Llama, pretrained
from jaxdist.models.lora import REFERENCE
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Evaluation, Task
from jaxdist.tasks.language_modeling import (
    chat_templates,
    corpus,
    examples,
    file_evaluations,
    language_models,
    remote_shards,
    sources,
    special_tokens,
    text_data,
    tfds_texts,
    trained_tokens,
)
from jaxdist.tasks.language_modeling.chat_templates import PLAIN
from jaxdist.tasks.language_modeling.dpo import (
    DPO,
    add_reference,
    check_beta,
    drop_reference,
    select_side,
)
from jaxdist.tasks.language_modeling.language_models import LanguageModel
from jaxdist.tasks.language_modeling.row_stream import Arrays, RowStream
from jaxdist.tasks.language_modeling.special_tokens import plain_copy
from jaxdist.tasks.language_modeling.streamed_rows import StreamedRowStream
from jaxdist.tasks.language_modeling.text_data import Data
from jaxdist.tasks.language_modeling.text_samples import BYTES, continued, preview, written
from jaxdist.tasks.perplexity import perplexity
from jaxdist.tasks.record_losses import mark_as_mean
from jaxdist.tasks.stored_runs import support_stored_runs
from jaxdist.type_aliases import StrPath
from jaxdist.utils.arguments import is_count
from jaxdist.utils.result_warnings import warn

SMALL = GPT(vocabulary=BYTES, context=64, layers=2, heads=4, width=128)
# The most logits in an evaluation batch, 256 MB. GPT-2's vocabulary has 50,257 for each token.
LOGITS = 1 << 26
# Its tokens show how a tokenizer treats case, accents, digits and white space.
PROBE = "The caf\u00e9 isn't OPEN  until 10:45,\n\tand the sites don't know it."
CONTEXT = 2048  # the default for a `Llama`, whose own context may be 131,072
NO_EVALUATION = (
    "nothing is evaluated, because the held-out data repeat the training data; remove the copies, or write "
    "held_out='OTHER_FILE'"
)
NO_SPLIT = (
    "all chats are trained on, and nothing is evaluated; write held_out='OTHER_FILE' for that"
)


@support_stored_runs
def text(
    workers: int | None = None,
    *,
    model: Any = SMALL,
    batch_size: int = 8,
    file: sources.Given | Mapping[Any, float] | None = None,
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
    held_out: sources.Given | None = None,
    end_token: int | None = None,
    forward: Callable[..., Any] | None = None,
    sites: int = 1,
    frozen_dtype: Any = None,
    lora_alpha: float | None = None,
    lora_layers: Sequence[str] | None = None,
    base_model: str | None = None,
    column: str | Sequence[str] | None = None,
    chat_template: StrPath | None = None,
    lora_tokens: Sequence[str] | None = None,
    skip_bad_records: int = 0,
    private: bool = False,
    streaming: bool = False,
    default_context: int | None = None,
    dpo: bool = False,
    beta: float | None = None,
) -> Task:
    """Predicts the next token of texts, chats or token shards; by default the bytes of Python's reference.

    The loss is the mean cross entropy in nats over all tokens of a step that count, however they fall on
    workers and microbatches. The evaluation `test` has the `perplexity` of held-out data, the exponential of
    the loss: as if the model chose among this many equally likely tokens. With `params` there is also
    `perplexity_before`, that of these very parameters. A `GPT` on bytes has `bits_per_byte` instead, of
    which a model that knows nothing needs 8. At the end of a run the model writes a text into `samples/`.

    To fine-tune a model, pass what `jd.models.load_pretrained` returns: `model`, `params` and `tokenizer`.

    A record with `text` is a document. One with `messages`, `conversations`, `prompt` and `completion`, or
    `instruction` and `output` is a chat. Chats are rendered with a chat template and packed into rows, and
    only the assistant's tokens count. `Task.read` names whatever is not used; see docs/training/text_data.md.

    A record that has only a `chosen` and a `rejected` answer is a pair, and pairs are learned with DPO; see
    docs/training/preferences.md. The loss and `test` then have the `reward_accuracy` and the `reward_margin`.
    The parameters get the frozen subtree `dpo_reference`, a copy of those that are trained.

    The documents and chats of a row do not attend to each other. There are two exceptions: a `GPT` on text
    files, unless `end_token`, `held_out`, `sites` or weights are given; and texts for a model that takes
    neither a mask nor segments. Such a model gets one chat in each row.

    Args:
      workers: the number of workers that share the training data, at random. None gives global batches.
      model: a `jd.models.Llama` or `jd.models.GPT`, whose logits are computed in tiles; the default is a GPT
        of 437,760 parameters. Or any other model that maps tokens [batch, length] to logits: a module of
        Flax Linen, NNX or Equinox, a function `model(key)` that makes a module of NNX or Equinox, or with
        `params` a function `model(params, tokens)`. It gets further arguments as `forward` does, and may
        return a tuple that begins with the logits.
      batch_size: the rows of a step; with `workers`, those of each worker.
      file: a path, a pattern, the folder of a data set, several of these, or a sequence of dicts such as a
        Hugging Face `Dataset`. Files may be plain text, JSON or Parquet, and may be compressed. None means
        the Python language reference, which depends on the version of Python (see `jd.data.text.load`).
        `"tfds:NAME"` is the split `train` of a prepared data set; for another split pass a
        `jd.data.tfds.data_source`. A dict mixes texts by weights: `{"own/*.txt": 7, "general.txt": 1}`.
      paragraphs: train on single paragraphs, which are padded to whole windows, instead of windows that run
        through the text. Each byte has the same weight then, for any number of workers and microbatches
        (`jd.data.mask_weights`). These weights need four times the memory of the text.
      seed: the seed of the split and of the order of the rows.
      tokenizer: a `tokenizers.Tokenizer`, or a tokenizer of transformers; the files may then be larger than
        memory. None means that texts are read as bytes. If it has more tokens than a pretrained `Llama` or
        `GPT`, the embedding is enlarged, and LoRA trains the new rows.
      params: the parameters to start from. None means random ones. If they have LoRA matrices, as after
        `load_pretrained(name, adapter=...)`, only these are trained. To tune all weights of a Linen module,
        it may be a function that loads them, so that the task keeps no copy during the training.
      lora_rank: if at least 1, only LoRA matrices of this rank are trained, and the model's own weights are
        frozen; see `jd.models.lora`. The parameters are then `{"base": params, "lora": matrices}`.
      context: the number of tokens that a row predicts. None means `default_context`, or more if that is
        needed to hold 99 % of the chats, up to the model's context. With `sites` or `private` it does not
        follow the data, and a longer chat is then an error.
      test_windows: how many held-out rows to evaluate, evenly spread. None means all, but at most 1,024
        except for a `GPT` on text files.
      encoding: the encoding of the files, see `jd.data.text.load`.
      cache: the folder for the tokens, see `jd.data.text.load`.
      tokens: instead of `file`, the path or the pattern of token shards, as nanoGPT, llm.c or `numpy.save`
        write them. They are mapped into memory, and a process reads only its own rows. A dict mixes several
        patterns by weights: `{"web_*.bin": 0.8, "code_*.bin": 0.2}`.
      held_out: the files for the evaluation, of the same kind as those for training. None means one chat in
        ten, or the last tenth of the windows, but at most 1,024 of them except for a `GPT` on text files.
        If that would take most of a file, up to 1,024 windows come from the ends of all files instead.
        Examples that are also trained on are left out, and if none remains, there is no evaluation.
        `"tfds:NAME"` is the split `validation`, or else `test`. Each of up to 16 files, or else each text of
        a mixture, also gets an evaluation of its own, such as `test_german` for `german.txt`.
      end_token: the token after each document, and the `eos_token` of a chat template. None means the
        tokenizer's `eos_token`, or else the model's `eos_token_id`.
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
      column: the field of the records that has the text or the messages. Of several fields, the last is the
        answer, and the others are joined to the prompt: `["question", "answer"]`.
      chat_template: `"plain"`, `"chatml"`, `"concatenated"`, the name of one of the model's templates, a
        Jinja file or its text, or the folder of another model. None means `tokenizer.chat_template`, or the
        plain one if there is none. It is exported with the model.
      lora_tokens: tokens whose embeddings are trained with LoRA: `["<|im_end|>"]`. None means the tokenizer's
        added tokens that the loss counts, except for those at which the model stops already. With `sites` or
        `private`, you have to name any besides the one that closes an answer.
      skip_bad_records: the most records of `file`, and of `held_out`, that are skipped with a warning because
        they cannot be used.
      private: prepares chats for `jd.DPSGD`. Each chat has a row of its own, and the same weight in the loss.
        None is held out, so an evaluation needs `held_out`.
      streaming: reads `tokens` in blocks, so that they can be in a bucket: `"gs://bucket/train_*.bin"`. The
        rows then have another order; see docs/scale/streaming.md.
      default_context: see `context`. None means the model's context, for a `Llama` at most 2,048.
      dpo: reads pairs also from records that could serve as chats or documents. The last two of several
        `column`s are then the better and the worse answer.
      beta: DPO's factor on the rewards; a smaller one lets the model move further from its start. It implies
        `dpo`. None means 0.1.

    Returns:
      A `Task`. Batches have `tokens`, integers [(workers,) batch_size, context + 1]; for a `GPT` on bytes
      their name is `bytes`. Chats and paragraphs also have `weight`, float32 with one column less, and
      chats and records that contain the end token have `segments` of that shape. Pairs have
      `tokens` and the boolean `counts`, with an axis for the two answers before the last.

    Raises:
      Refused: the model has fewer tokens than the data, or a file cannot be read, is damaged or is too short.
        The message names the file and the place. A token of a shard is checked when it is read.

    Example:
      >>> task = text(4)
      >>> task.stream.batch(0)["bytes"].shape
      (4, 8, 65)
    """
    size = _context(model, context, default_context)
    if workers is None and (private or sites > 1):
        raise Refused("private= and sites= need the number of workers; write jd.tasks.text(2, ...)")
    params = drop_reference(params)
    language_models.check_params(params)
    adapter = language_models.Lora(lora_rank, frozen_dtype, lora_alpha, lora_layers)
    if forward is None or adapter != language_models.Lora():  # a `forward` may apply LoRA itself
        adapter = language_models.checked_lora(adapter, model, params)
    if frozen_dtype is not None and isinstance(model, GPT | Llama) and model.dtype is None:
        model = model.clone(dtype=jnp.float32)
    if tokens is not None and (file is not None or column):
        raise Refused(
            f"{'column' if file is None else 'file'} and tokens={tokens!r}: expected one of them"
        )
    if tokens is not None and skip_bad_records:
        raise Refused("skip_bad_records is for records, and not for tokens: leave it out")
    _check_streaming(tokens, streaming)

    file = tfds_texts.resolve(file, encoding=encoding)
    held_out = tfds_texts.resolve(held_out, encoding=encoding, splits=("validation", "test"))
    mixture = sources.find_mixture(file)
    source, is_mixed = mixture.sources[0], len(mixture.sources) > 1
    options = examples.Options(column, encoding, cache, skip_bad_records)
    is_gpt, is_bytes = isinstance(model, GPT), tokenizer is None and tokens is None
    special = special_tokens.of(tokenizer, None if is_bytes else model, end_token)
    readers = [examples.Reader(x, options) for x in mixture.sources if x]
    kinds = {"pairs"} if dpo or beta is not None else set()
    if not kinds and not is_bytes:
        kinds = {reader.find_kind(prefers_text=is_gpt) for reader in readers}
    if "pairs" in kinds:
        if tokenizer is None or not readers or not isinstance(model, nn.Module):
            raise Refused(
                "DPO needs a module of Flax Linen with a tokenizer, such as a pretrained model, and a file "
                "of pairs; write file='preferences.jsonl'"
            )
        beta = check_beta(beta)
        options = options._replace(dpo=True)

    template = ""
    if kinds - {"documents"}:
        if is_mixed:
            raise Refused(
                "the weights in file= are for texts, and not for chats: write a list of files"
            )
        tokenizer, template = chat_templates.with_template(tokenizer, chat_template, special)
    elif chat_template is not None and tokenizer is None and params is not None:
        raise Refused(
            "chat_template needs the model's tokenizer, and there is none: jaxdist reads it from "
            "tokenizer.json, which AutoTokenizer.from_pretrained(model).save_pretrained(model) of "
            "transformers writes"
        )
    elif chat_template is not None:
        raise Refused("chat_template is only for chats with a tokenizer: leave it out")
    if private and not template:
        raise Refused(
            "differential privacy needs chats and a model with a tokenizer, because documents and token "
            "shards are cut into rows that are not records; write file='chats.jsonl'"
        )

    is_decoder = isinstance(model, GPT | Llama)
    trains_rows = bool(adapter.rank) and is_decoder and tokenizer is not None
    if lora_tokens and not trains_rows:
        raise Refused(
            f"lora_tokens={lora_tokens!r} is for LoRA on a Llama or a GPT with a tokenizer: leave it out"
        )
    named_tokens = None
    if trains_rows and lora_tokens is not None:
        named_tokens = trained_tokens.find_named(lora_tokens, tokenizer)
    new_tokens = range(0)
    if is_decoder and tokenizer is not None and (params is not None or model.source):
        model, params, new_tokens = language_models.enlarge(model, params, _count_tokens(tokenizer))
    network = language_models.of(model, params, forward=forward, context=size, adapter=adapter)
    if tokens is None:
        _check_vocabulary(model, network.vocabulary, tokenizer, is_trained=params is not None)
    if end_token is not None and end_token >= network.vocabulary:
        raise Refused(f"end_token={end_token}: expected a token from 0 to {network.vocabulary - 1}")

    how = corpus.Reading(size, network.vocabulary, tokenizer, special, held_out, options)
    may_derive = not private and sites == 1
    if context is None and is_decoder and may_derive:
        how = how._replace(max_context=model.context)
    elif context is None and is_decoder:
        how = how._replace(may_cut=size == model.context)
    order = text_data.Order(
        1 if workers is None else workers, batch_size, seed, sites, test_windows
    )
    has_no_options = all(x is None for x in (tokens, held_out, end_token)) and sites == 1
    is_plain = has_no_options and not template and not is_mixed
    if paragraphs and not is_plain:
        raise Refused(
            "paragraphs=True is for the bytes of a text, without weights, held_out, end_token and sites"
        )
    if paragraphs or (is_gpt and is_plain):  # GPT runs of earlier releases must keep their batches
        loaded = text_data.of_windows(source, how, order, paragraphs=paragraphs)
    elif source and template:
        read_chats = text_data.read_private_chats if private else text_data.of_chats
        loaded = read_chats(source, how, order, separates=network.separates, template=template)
    else:
        loaded = text_data.of_documents(mixture, tokens, how, order, separates=network.separates)
    if streaming:
        loaded = text_data.stream_shards(loaded, tokens, how)
    loaded.read.extend(line for x in mixture.sources if x for line in x.remarks)
    if private and held_out is None:
        loaded.read.append(NO_SPLIT)
    elif not loaded.is_held_out:
        loaded.read.append(NO_EVALUATION)
        warn(NO_EVALUATION, stacklevel=3)

    if new_tokens:
        loaded.read.append(f"the embedding gets {len(new_tokens):,} rows for the added tokens")
    if trains_rows:
        rows = trained_tokens.choose(
            model,
            params,
            tokenizer,
            named=named_tokens,
            new=new_tokens,
            closing=chat_templates.list_closing(tokenizer) if template else (),
            counted=loaded.added,
            may_derive=may_derive,
        )
        if rows:
            names = trained_tokens.name_tokens(rows, tokenizer)
            loaded.read.append(f"LoRA also trains the embeddings of {names}")
            adapter = adapter._replace(tokens=rows)
            network = language_models.of(
                model, params, forward=forward, context=size, adapter=adapter
            )

    task = _task(model, network, loaded, batch_size, is_trained=params is not None, beta=beta)
    if workers is None:
        task = task._replace(stream=GlobalBatches(task.stream))
    if private:
        unit = "pair" if options.dpo else "chat"
        task = task._replace(not_private="", privacy_unit=unit, clip_norm=1.0)
        if is_decoder and forward is None:
            mark_as_mean(task.loss_fn)
    if not adapter.rank:
        return task
    named: dict[str, Any] = pretrained.base_models.about(base_model, frozen_dtype)
    if isinstance(params, Mapping) and (padding := pretrained.peft.padding(params.get("lora", {}))):
        named["padding_parameters"] = padding
    frozen = ("base", REFERENCE) if options.dpo else ("base",)
    return task._replace(frozen=frozen, metadata={**task.metadata, **named})


def _task(
    model: Any,
    network: LanguageModel,
    loaded: Data,
    batch_size: int,
    *,
    is_trained: bool,
    beta: float | None,
) -> Task:
    dpo = None if beta is None else DPO(network, beta)
    sample_rows = select_side(loaded.test, 0) if dpo else loaded.test
    unit = "bytes" if "bytes" in sample_rows else "tokens"
    size, tokenizer = sample_rows[unit].shape[1] - 1, loaded.tokenizer
    model = special_tokens.stopping_at(model, tokenizer, loaded.ends)
    stops = special_tokens.stops(model) or loaded.ends

    def predict(params: Any, tokens: jax.Array) -> Any:
        return network.logits(params, tokens, None, None)

    def samples(params: Any, key: jax.Array) -> dict[str, str]:
        if loaded.is_bytes:
            return {"text": written(predict, params, key, context=size, length=min(4 * size, 1024))}
        options = {"test": sample_rows, "tokenizer": tokenizer, "stops": stops}
        return {"text": continued(model, predict, params, key, **options)}

    def unpack(batch: Any) -> tuple[jax.Array, Any, jax.Array, Any]:
        """The inputs, their segments, the labels and their weights."""
        tokens, segments = batch[unit].astype(jnp.int32), batch.get("segments")
        if loaded.separators and segments is None:
            begins = jnp.isin(tokens[:, :-1], np.array(loaded.separators, np.int32))
            segments = 1 + jnp.cumsum(begins, axis=1, dtype=jnp.int32)
        return tokens[:, :-1], segments, tokens[:, 1:], batch.get("weight", 1.0)

    def losses(params: Any, batch: Any) -> jax.Array:
        """The mean cross entropy of each row, in nats."""
        inputs, segments, labels, weights = unpack(batch)
        token_losses = network.losses(params, inputs, segments, None, labels)
        return (token_losses * jnp.asarray(weights, token_losses.dtype)).mean(-1)

    def loss_fn(params: Any, batch: Any, key: jax.Array) -> tuple[jax.Array, dict[str, Any]]:
        if dpo:
            return dpo.compute_loss(params, batch)
        inputs, segments, labels, weights = unpack(batch)
        return network.loss_sum(params, inputs, segments, key, labels, weights) / labels.size, {}

    def bits(params: Any, batch: Any) -> dict[str, jax.Array]:
        return {"bits_per_byte": losses(params, batch) / np.log(2)}

    def make_evaluation(test: Arrays) -> Evaluation:
        if dpo:
            made = dpo.make_evaluation(test, batch_size)
        elif loaded.is_bytes and isinstance(model, GPT):
            made = evaluation.mean(bits, test, better="lower", batch_size=64)
        else:
            rows = min(max(1, LOGITS // (size * network.vocabulary)), len(test[unit]))
            rows = rows if isinstance(model, GPT) else min(rows, 64)
            before = partial(network.init, jax.random.key(0)) if is_trained else None
            made = perplexity(losses, test, batch_size=rows, before=before)
        return made._replace(training_batch_size=batch_size)

    def evaluate_file(file: StrPath) -> Evaluation:
        if test := loaded.read_file(file):
            return make_evaluation(test)
        raise Refused(f"{file} fills no row of {size:,} {unit} to evaluate on: give a longer one")

    evaluations = {"test": make_evaluation(loaded.test)} if loaded.is_held_out else {}
    evaluations |= file_evaluations.make_for_each(loaded.parts, make_evaluation)
    is_known = isinstance(model, Llama) or (isinstance(model, GPT) and not loaded.is_bytes)
    metadata = pretrained.about(model, tokenizer) if is_known else {}
    if is_known and "weight" in sample_rows and not loaded.is_bytes:
        metadata["context"] = size
    remarks = [metadata.get("tokenizer_remark")]
    meaning = _meaning(loaded, network.vocabulary)
    has_whole_rows = isinstance(loaded.stream, RowStream | RecordStream | StreamedRowStream)
    task = Task(
        init=network.init,
        loss_fn=loss_fn,
        stream=loaded.stream,
        evaluations=evaluations,
        evaluate_file=evaluate_file,
        samples=samples,
        predict=predict,
        example=sample_rows[unit][:1, :-1].astype(np.int32),
        metadata=metadata,
        read=[*loaded.read, *filter(None, remarks)],
        meaning=meaning,
        tokens_per_example=size if has_whole_rows else 0,
        epoch_steps=loaded.epoch_steps,
        preview=partial(preview, tokenizer=tokenizer, is_bytes=loaded.is_bytes),
        data_digest=loaded.digest,
        not_private="it cuts and packs documents into rows, so a row is not one record; for chats write "
        "jd.tasks.text(..., private=True), or else a Task with one padded document in each example",
        convert_start=drop_reference if isinstance(model, nn.Module) else None,
    )
    if not dpo:
        return task
    return task._replace(
        init=dpo.init,
        frozen=(REFERENCE,),
        convert_start=add_reference,
        metadata={**metadata, "dpo_beta": beta},
        meaning={**meaning, "beta of DPO": beta},
        read=[f"DPO with beta={beta:g}; the reference is the model at the start", *task.read],
        tokens_per_example=2 * size,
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
    # The plain template may begin with the tokens that come before every text.
    is_plain = str(template).endswith(PLAIN)
    return meaning_of(loaded.tokenizer) | ({} if is_plain else {"chat template": template})


def _check_streaming(tokens: Any, streaming: bool) -> None:
    if streaming and tokens is None:
        raise Refused("streaming=True is for token shards: write tokens='gs://BUCKET/train_*.bin'")
    patterns = tokens if isinstance(tokens, Mapping) else [tokens]
    urls = [url for pattern in patterns for url in remote_shards.list_urls(pattern)]
    if urls and not streaming:
        raise Refused(
            f"tokens={urls[0]!r} is a URL: write streaming=True (--streaming), or copy the files to a disk"
        )


def _context(model: Any, context: int | None, default: int | None) -> int:
    """The number of tokens that a row predicts."""
    most = model.context if isinstance(model, GPT | Llama) else None
    if context is None and default is not None:
        context = min(default, most or default)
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


def _count_tokens(tokenizer: Any) -> int:
    """The number of rows that an embedding needs; a vocabulary may have gaps."""
    return max(plain_copy(tokenizer).get_vocab().values()) + 1


def _check_vocabulary(model: Any, vocabulary: int, tokenizer: Any, *, is_trained: bool) -> None:
    """Rejects a model that does not fit the tokens of a text."""
    has_learned = is_trained and getattr(model, "special_tokens", None) and vocabulary > BYTES
    if tokenizer is None and has_learned:
        raise Refused(
            f"the model has learned {vocabulary} tokens, and would get bytes: expected a tokenizer; "
            'write tokenizer=tokenizers.Tokenizer.from_file("tokenizer.json")'
        )
    known = BYTES if tokenizer is None else _count_tokens(tokenizer)
    if vocabulary < known:
        what = "byte" if tokenizer is None else "token of the tokenizer"
        name = f"jd.models.{type(model).__name__}" if isinstance(model, GPT | Llama) else "Model"
        raise Refused(
            f"the model has vocabulary={vocabulary}: expected a token for every {what}; write "
            f"{name}(vocabulary={known}, ...)"
        )
