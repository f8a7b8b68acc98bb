"""Language modelling: a transformer learns to continue a text, by bytes or by the tokens of its own."""

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

from jaxdist import data
from jaxdist.errors import Refused
from jaxdist.fields.text.documents import StrPath
from jaxdist.models import GPT, generate, lora, pretrained
from jaxdist.tasks import evaluation
from jaxdist.tasks.base import Evaluation, Task

BYTES = 256
SMALL = GPT(vocabulary=BYTES, context=64, layers=2, heads=4, width=128)
# At most so many logits in a batch of an evaluation, 256 MB: those of tokens are 50,257 for each.
LOGITS = 1 << 26
# A sample continues so many tokens of the held-out text.
PROMPT, CONTINUATION = 32, 200
# Its tokens show how a tokenizer treats case, accents, digits and white space.
PROBE = "The caf\u00e9 isn't OPEN  until 10:45,\n\tand the sites don't know it."


def text(
    workers: int,
    *,
    model: nn.Module = SMALL,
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
) -> Task:
    """Predicts the next byte or token of a text, by default the Python language reference.

    The loss is the mean cross entropy in nats. The evaluation `test` is over the held-out tenth of the text.
    Its metric is `bits_per_byte`, the same in bits: a model that knows nothing needs 8. For tokens it is
    `perplexity`, the exponential of the loss: as if the model chose among this many equally likely ones. With
    `params` there is also `perplexity_before`, that of the model before training. At the end of a run the
    model generates a text and writes it to `samples/` of the run's folder.

    To fine-tune a model, pass what `jd.models.load_pretrained` returns: `model`, `params` and `tokenizer`.

    Args:
      workers: the number of workers that share the windows of the training text, at random.
      model: a `GPT` of 256 tokens or more; its context is the length of a window. The default has 437,760
        parameters.
      batch_size: windows per worker and step.
      file: the path of a text, or several. None means the Python language reference, which depends on the
        version of Python (see `jd.data.text.load`).
      paragraphs: train on single paragraphs, which are padded to whole windows, instead of windows that run
        through the text. Each byte has the same weight then, for any number of workers and microbatches
        (`jd.data.mask_weights`). These weights need four times the memory of the text.
      seed: the seed of the split and of the order of the windows.
      tokenizer: a `tokenizers.Tokenizer`. None means bytes. The files may then be larger than memory.
      params: the parameters to start from. None means random ones.
      lora_rank: if at least 1, only LoRA matrices of this rank are trained, and the model's own weights are
        frozen; see `jd.models.lora`. The parameters are then `{"base": params, "lora": matrices}`.
      context: the length of a window, if it is to be shorter than the model's.
      test_windows: how many windows of the held-out text to evaluate, evenly spread. None means all.
      encoding: the encoding of files that are tokenized, see `jd.data.text.load`.
      cache: the folder for the tokens, see `jd.data.text.load`.

    Returns:
      A `Task`. Batches are `bytes`, uint8 [workers, batch_size, context + 1], or `tokens`, uint16 or uint32;
      with `paragraphs` there is `weight`, float32 [workers, batch_size, context].

    Raises:
      Refused: the model has fewer tokens than the text, a file cannot be read, or the text is too short.

    Example:
      >>> task = text(4)
      >>> task.stream.batch(0)["bytes"].shape
      (4, 8, 65)
    """
    network = _checked(model, tokenizer, context, params)
    size = network.context if context is None else context
    loaded = data.text.load(
        file,
        context=size,
        paragraphs=paragraphs,
        tokenizer=tokenizer,
        encoding=encoding,
        cache=cache,
    )
    unit = "bytes" if tokenizer is None else "tokens"

    def init(key):
        tokens = jnp.zeros((1, size), jnp.int32)
        made = network.init(key, tokens)["params"] if params is None else params
        return lora.init(model, made, tokens, rank=lora_rank, key=key) if lora_rank else made

    def predict(params, tokens) -> Any:
        if lora_rank:
            return lora.apply(model, params, tokens)
        return network.apply({"params": params}, tokens)

    def samples(params, key):
        if tokenizer is None:
            return {"text": written(predict, params, key, context=size, length=4 * size)}
        return {"text": continued(network, params, loaded.test[0, :PROMPT], tokenizer, key)}

    def arrays(windows):
        # Weights of the whole set, not of a batch: so no worker needs to know the batches of the others.
        weights = {"weight": data.mask_weights(windows[:, 1:] != 0)} if paragraphs else {}
        return {unit: windows, **weights}

    def losses(params, batch):
        """The mean cross entropy of each window, in nats."""
        tokens = batch[unit].astype(jnp.int32)
        logits = predict(params, tokens[:, :-1])
        of_each = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])
        return (of_each * batch.get("weight", 1.0)).mean(-1)

    def bits(params, batch):
        return {"bits_per_byte": losses(params, batch) / np.log(2)}

    held_out = arrays(spread(loaded.test, test_windows))
    if tokenizer is None:
        test = evaluation.mean(bits, held_out, better="lower", batch_size=64)
    else:
        rows = max(1, LOGITS // (size * network.vocabulary))
        before = None if params is None else partial(init, jax.random.key(0))
        test = perplexity(losses, held_out, batch_size=rows, before=before)
    return Task(
        init=init,
        loss_fn=lambda params, batch, key: (losses(params, batch).mean(), {}),
        stream=data.Stream(
            arrays(loaded.train),
            data.split.iid(len(loaded.train), workers, seed=seed),
            batch_size=batch_size,
            seed=seed,
        ),
        evaluations={"test": test},
        samples=samples,
        predict=predict,
        example=loaded.test[:1, :-1].astype(np.int32),
        metadata={} if tokenizer is None else pretrained.about(network, tokenizer),
        frozen=("base",) if lora_rank else (),
        meaning=meaning_of(tokenizer),
    )


def meaning_of(tokenizer: Any) -> dict[str, Any]:
    """`Task.meaning` of a tokenizer, or of bytes; its file differs between versions of the package."""
    if tokenizer is None:
        return {"vocabulary": "bytes"}
    return {"vocabulary": tokenizer.get_vocab(), "tokenization": tokenizer.encode(PROBE).ids}


def _checked(model: nn.Module, tokenizer: Any, context: int | None, params: Any) -> GPT:
    """Refuses a model that is no `GPT`, or does not fit the tokens or the context."""
    if not isinstance(model, GPT):
        raise Refused(
            f"the model is a {type(model).__name__}: expected a jd.models.GPT, such as that of "
            'jd.models.load_pretrained("distilbert/distilgpt2")'
        )
    learned = params is not None and model.special_tokens and model.vocabulary > BYTES
    if tokenizer is None and learned:
        raise Refused(
            f"the model has learned {model.vocabulary} tokens, and would get bytes: expected a tokenizer; "
            'write tokenizer=tokenizers.Tokenizer.from_file("tokenizer.json")'
        )
    known = BYTES if tokenizer is None else max(tokenizer.get_vocab().values()) + 1
    if model.vocabulary < known:
        what = "byte" if tokenizer is None else "token of the tokenizer"
        raise Refused(
            f"the model has vocabulary={model.vocabulary}: expected a token for every {what}; write "
            f"jd.models.GPT(vocabulary={known}, ...)"
        )
    if context is not None and context > model.context:
        raise Refused(f"context={context}: expected at most {model.context}, that of the model")
    return model


def perplexity(
    losses: Callable[[Any, Any], jax.Array],
    windows: Any,
    *,
    batch_size: int,
    before: Callable[[], Any] | None = None,
) -> Evaluation:
    """The perplexity over windows of equal length.

    Args:
      losses: `losses(params, batch)` -> the mean cross entropy of each window in nats, [windows].
      windows: arrays [windows, ...].
      batch_size: windows per batch.
      before: `before()` -> parameters whose perplexity is `perplexity_before`, computed at the first
        evaluation.

    Example:
      >>> two = perplexity(lambda params, batch: batch, np.log(np.float32([2, 8])), batch_size=2)
      >>> sums = two.measure(None, *two.batches(), None)
      >>> round(two.compute(jax.device_get(sums))["perplexity"], 4)
      4.0
    """

    def measure(params: Any, batch: Any, key: jax.Array) -> dict[str, jax.Array]:
        of_each = losses(params, batch)
        return {"loss": of_each.sum(), "windows": jnp.int32(len(of_each))}

    def compute(sums: Any) -> dict[str, float]:
        return {"perplexity": float(np.exp(sums["loss"] / sums["windows"])), **of_start()}

    @cache
    def of_start() -> dict[str, float]:
        if before is None:
            return {}
        start, measured = jax.device_put(before()), jax.jit(measure)
        parts = [jax.device_get(measured(start, batch, None)) for batch in batches()]
        loss, count = (sum(float(part[name]) for part in parts) for name in ("loss", "windows"))
        return {"perplexity_before": float(np.exp(loss / count))}

    batches = evaluation.batched(windows, batch_size)
    return Evaluation(batches, measure, compute, better={"perplexity": "lower"})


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


def continued(model: GPT, params: Any, start: np.ndarray, tokenizer: Any, key: jax.Array) -> str:
    """A text that begins with some tokens, and how the model goes on."""
    start = start[: model.context // 2].astype(np.int32)
    length = min(CONTINUATION, model.context - len(start))
    whole = lora.merge(params) if "lora" in params else params
    drawn = generate(model, whole, start[None], length=length, key=key, temperature=0.9, top=50)
    return tokenizer.decode([*start.tolist(), *np.asarray(drawn)[0].tolist()])


def written(
    logits: Callable[[Any, jax.Array], jax.Array],
    params: Any,
    key: jax.Array,
    *,
    context: int,
    length: int,
) -> str:
    """A text drawn from a model, byte by byte, that follows a line break.

    Each byte needs the logits of a whole window, since nothing is cached. Once the window is full, its first
    byte is dropped for each new one.

    Args:
      logits: `logits(params, tokens)`, [1, context, vocabulary]; tokens are int32 [1, context].
      params: the parameters.
      key: a random key.
      context: the length of the window.
      length: the number of bytes. Those that are no UTF-8 become a replacement character.
    """

    def draw(params, keys):
        def extended(carry, key):
            window, count = carry
            scores = logits(params, window[None])[0, count - 1, :BYTES]
            token = jax.random.categorical(key, scores).astype(window.dtype)
            full = count == context
            shifted = jnp.where(full, jnp.roll(window, -1), window)
            place = jnp.where(full, count - 1, count)
            return (shifted.at[place].set(token), place + 1), token

        window = jnp.full(context, ord("\n"), jnp.int32)
        return jax.lax.scan(extended, (window, jnp.int32(1)), keys)[1]

    tokens = jax.jit(draw)(params, jax.random.split(key, length))
    return np.uint8(tokens).tobytes().decode(errors="replace")
