"""The text that a language model writes at the end of a run, and a training row as text."""

import itertools
from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jaxdist.execution.one_model import find_trainer_mesh
from jaxdist.models import GPT, Llama
from jaxdist.tasks.language_modeling.dpo import select_side
from jaxdist.tasks.language_modeling.generation import generate
from jaxdist.tasks.perplexity import evaluated, on_mesh_of

BYTES = 256
# The lengths in tokens of the prompt from the held-out text, and of its continuation.
PROMPT, CONTINUATION = 32, 200


def preview(batch: Mapping[str, Any], *, tokenizer: Any, is_bytes: bool) -> str:
    """The first row of a batch as text, with the tokens that the loss counts in double brackets.

    >>> batch = {"bytes": np.array([[[*b"Hi Ho", 0]]]), "weight": np.array([[[0, 0, 1, 1, 0]]])}
    >>> preview(batch, tokenizer=None, is_bytes=True)
    'Hi ⟦Ho⟧ (and 1 more that the loss does not count)'
    """
    if "counts" in batch:
        chosen, rejected = (
            preview(select_side(batch, side), tokenizer=tokenizer, is_bytes=False)
            for side in (0, 1)
        )
        return f"chosen: {chosen}\nrejected: {rejected}"

    rows = np.asarray(batch["bytes" if "bytes" in batch else "tokens"])
    first = (0,) * (rows.ndim - 1)  # The batch may have an axis of workers.
    row = rows[first]
    weights = np.asarray(batch["weight"])[first] if "weight" in batch else np.ones(len(row) - 1)
    counts = np.trim_zeros(np.append(False, weights > 0), "b")

    def decoded(tokens: list[int]) -> str:
        if tokenizer is not None:
            return tokenizer.decode(tokens, skip_special_tokens=False)
        parts = (bytes([x]) if is_bytes and x < BYTES else b"<%d>" % x for x in tokens)
        return b"".join(parts).decode(errors="replace")

    text = ""
    for is_counted, places in itertools.groupby(range(len(counts)), counts.__getitem__):
        part = decoded(row[[*places]].tolist())
        text += f"⟦{part}⟧" if is_counted else part
    rest = len(row) - len(counts)
    return text + (f" (and {rest:,} more that the loss does not count)" if rest else "")


def continued(
    model: Any,
    logits: Callable[[Any, jax.Array], jax.Array],
    params: Any,
    key: jax.Array,
    *,
    test: Mapping[str, np.ndarray],
    tokenizer: Any,
    stops: Collection[int],
) -> str:
    """How a model continues a held-out text, or answers a held-out chat.

    Args:
      model: the model; only those of jaxdist have a cache.
      logits: `logits(params, tokens)`, for other models.
      params: the parameters.
      key: a random key.
      test: the held-out rows.
      tokenizer: None means that the sample lists token ids.
      stops: the tokens that end an answer, which are those of the exported model.
    """
    row = test["tokens"][0].astype(np.int32)
    is_ours, is_chat = isinstance(model, GPT | Llama), "weight" in test
    context = model.context if is_ours else len(row) - 1
    start = row[: max(1, min(PROMPT, context // 2))]
    if is_chat:
        start = row[: int((test["weight"][0] > 0).argmax()) + 1]
    if is_ours:
        length = min(CONTINUATION, context - len(start))
        options: dict[str, Any] = {
            "length": length,
            "temperature": 0.0 if is_chat else 0.9,
            "top": 50,
        }

        def draw(params: Any, key: jax.Array) -> jax.Array:
            return generate(model, params, start[None], key=key, **options)[0]

        drawn = _call_once(draw, params, key) if length else []
    else:
        drawn = _drawn(
            logits, params, start, key, context=context, length=min(CONTINUATION, context)
        )
    new = np.asarray(drawn).tolist()
    end = next((place + 1 for place, token in enumerate(new) if is_chat and token in stops), None)
    tokens = [*start.tolist(), *new[:end]]
    if tokenizer is None:
        return " ".join(map(str, tokens))
    return tokenizer.decode(tokens, skip_special_tokens=not is_chat)


def written(
    logits: Callable[[Any, jax.Array], jax.Array],
    params: Any,
    key: jax.Array,
    *,
    context: int,
    length: int,
) -> str:
    """A text drawn from a model, byte by byte, that follows a line break.

    Args:
      logits: `logits(params, tokens)`, [1, context, vocabulary]; tokens are int32 [1, context].
      params: the parameters.
      key: a random key.
      context: the length of the window.
      length: the number of bytes. Invalid UTF-8 becomes a replacement character.
    """
    start = np.array([ord("\n")])
    tokens = _drawn(logits, params, start, key, context=context, length=length, among=BYTES)
    return np.uint8(tokens).tobytes().decode(errors="replace")


def _drawn(
    logits: Callable[[Any, jax.Array], jax.Array],
    params: Any,
    start: np.ndarray,
    key: jax.Array,
    *,
    context: int,
    length: int,
    among: int | None = None,
) -> np.ndarray:
    """Samples a continuation from any model, restricted to the first tokens of its vocabulary.

    Each token needs the logits of a whole window, since nothing is cached. Once the window is full, its first
    token is dropped for each new one.
    """
    function, params = evaluated(logits, params)

    def draw(params: Any, keys: jax.Array) -> jax.Array:
        def extended(carry: Any, key: jax.Array) -> Any:
            window, count = carry
            scores = function(params, window[None])[0, count - 1, :among]
            token = jax.random.categorical(key, scores).astype(window.dtype)
            full = count == context
            shifted = jnp.where(full, jnp.roll(window, -1), window)
            place = jnp.where(full, count - 1, count)
            return (shifted.at[place].set(token), place + 1), token

        window = jnp.asarray(np.pad(start, (0, context - len(start)), "edge"), jnp.int32)
        return jax.lax.scan(extended, (window, jnp.int32(len(start))), keys)[1]

    return np.asarray(_call_once(draw, params, jax.random.split(key, length)))


def _call_once(function: Callable[..., jax.Array], params: Any, keys: jax.Array) -> jax.Array:
    """Calls a function of a model on one device if that holds the whole model, and else on all of them."""
    mesh = find_trainer_mesh(params)
    is_replicated = all(getattr(x, "is_fully_replicated", False) for x in jax.tree.leaves(params))
    if mesh is not None and is_replicated:
        # The axes stay, because a model may name them.
        device = mesh.local_devices[0]
        devices = np.full((1,) * len(mesh.axis_names), device)
        alone = NamedSharding(Mesh(devices, mesh.axis_names), PartitionSpec())

        def view(x: jax.Array) -> jax.Array:
            (copy,) = (shard.data for shard in x.addressable_shards if shard.device == device)
            return jax.make_array_from_single_device_arrays(x.shape, alone, [copy], dtype=x.dtype)

        params = jax.tree.map(view, params)
    return on_mesh_of(params, function)(params, keys)
