"""Any model that maps tokens to logits, behind the few functions that the text task needs."""

import inspect
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import linen as nn

from jaxdist.errors import Refused
from jaxdist.models import GPT, Llama, decoder, lora
from jaxdist.models.cross_entropy import TILE, tiled_cross_entropy
from jaxdist.tasks.perplexity import evaluated
from jaxdist.type_aliases import Params

# The arguments that a model may take besides its tokens, by the names that are in use for them.
SEGMENTS, MASKS = ("segments", "segment_ids"), ("mask", "attention_mask")
POSITIONS = "positions", "position_ids"
FORWARD = "forward=lambda model, tokens, positions, mask: model(tokens, positions, None, mask)[0]"


class LanguageModel(NamedTuple):
    """A language model of any library.

    Attributes:
      init: `init(key)` -> the parameters, or the module that holds them.
      logits: `logits(params, tokens, segments, key)` -> [batch, length, vocabulary]. The segments may be
        None, and so is the key outside of training.
      losses: `losses(params, tokens, segments, key, labels)` -> the cross entropy of each token.
      vocabulary: the number of logits of a token.
      separates: whether the model can keep documents from attending to each other.
    """

    init: Callable[[jax.Array], Params]
    logits: Callable[..., jax.Array]
    losses: Callable[..., jax.Array]
    vocabulary: int
    separates: bool = True


class Lora(NamedTuple):
    """The options of `jd.tasks.text` for LoRA; the rank 0 means that all weights are trained."""

    rank: int = 0
    frozen_dtype: Any = None


def of_decoder(model: GPT | Llama, params: Params, *, context: int, adapter: Lora) -> LanguageModel:
    """A model of jaxdist, whose logits the loss computes in tiles."""
    apply = _apply(model, adapter.rank)

    def losses(params: Params, tokens: Any, segments: Any, key: Any, labels: Any) -> jax.Array:
        states, embedding = apply(params, tokens, segments, method="features")
        # An evaluation stores no gradient of the logits, so its tiles can be twice as large.
        return tiled_cross_entropy(
            states, embedding, labels, tile_size=TILE if key is not None else 2 * TILE
        )

    def logits(params: Params, tokens: Any, segments: Any, key: Any) -> jax.Array:
        return apply(params, tokens, segments)

    init = partial(_initial, model, params, context, adapter, lambda tokens: {})
    return LanguageModel(init, logits, losses, model.vocabulary)


def of_any(
    model: Any, params: Params, *, forward: Callable[..., Any] | None, context: int, adapter: Lora
) -> LanguageModel:
    """The model of another library; see `jd.tasks.text` for what it may be.

    Raises:
      Refused: it cannot be called with tokens, or returns no logits.
    """
    is_linen, is_function = isinstance(model, nn.Module), _is_function(model)
    if adapter.rank and (not is_linen or forward is not None):
        raise Refused(
            f"lora_rank={adapter.rank} needs a module of Flax Linen and no forward; with the LoRA layers of "
            "NNX, leave it out and write task._replace(frozen=nnx.Not(nnx.LoRAParam))"
        )
    if params is not None and not (is_linen or is_function):
        raise Refused(f"params and a {type(model).__name__}, which holds its own: leave params out")
    if is_function and params is not None:
        forward = forward or model
    if is_linen:
        names, apply = _names(model.__call__), _apply(model, adapter.rank)
        of_tokens = partial(_arguments, names, segments=None, key=None)
        init = partial(_initial, model, params, context, adapter, of_tokens)
    else:
        apply, held = None, model if params is None else params
        init = model if is_function and params is None else lambda key: held
    taken: set[str] = set()

    def logits(params: Params, tokens: Any, segments: Any, key: Any) -> jax.Array:
        call = partial(forward, params) if forward else model.__call__ if apply else params
        taken.update(names := _names(call))
        if apply and not forward:
            call = partial(apply, params, rngs=None if key is None else {"dropout": key})
        result = call(tokens, **_arguments(names, tokens, segments=segments, key=key))
        return getattr(result, "logits", result[0] if isinstance(result, tuple) else result)

    def losses(params: Params, tokens: Any, segments: Any, key: Any, labels: Any) -> jax.Array:
        whole = logits(params, tokens, segments, key)
        wide = whole.astype(jnp.float64 if whole.dtype == jnp.float64 else jnp.float32)
        return optax.softmax_cross_entropy_with_integer_labels(wide, labels)

    vocabulary = _vocabulary(type(model).__name__, init, logits, context)
    return LanguageModel(init, logits, losses, vocabulary, bool(taken & {*SEGMENTS, *MASKS}))


def _apply(model: nn.Module, lora_rank: int) -> Callable[..., Any]:
    if lora_rank:
        return partial(lora.apply, model)
    return lambda params, *inputs, **options: model.apply({"params": params}, *inputs, **options)


def _initial(
    model: nn.Module, params: Params, context: int, adapter: Lora, arguments: Any, key: jax.Array
) -> Params:
    """The parameters of a module of Linen, with the matrices of LoRA if they have a rank."""
    tokens = jnp.zeros((1, context), jnp.int32)
    stored = partial(_as_dtype, dtype=adapter.frozen_dtype)
    if params is None and isinstance(model, Llama):  # compiled, it skips the forward pass
        params = jax.jit(lambda key, x: stored(model.init(key, x)["params"]))(key, tokens[:, :1])
    elif params is None:
        params = model.init(key, tokens, **arguments(tokens))["params"]
    if not adapter.rank:
        return params
    return lora.init(model, stored(params), tokens, rank=adapter.rank, key=key)


def _as_dtype(params: Params, dtype: Any) -> Params:
    """Converts the floats of another dtype, and copies nothing else."""

    def converted(x: Any) -> Any:
        return x.astype(dtype) if x.dtype != dtype and jnp.issubdtype(x.dtype, jnp.floating) else x

    return params if dtype is None else jax.tree.map(converted, params)


def _is_function(model: Any) -> bool:
    return inspect.isroutine(model) or isinstance(model, partial | type(jax.jit(abs)))


def _names(call: Any) -> list[str]:
    """The names of the arguments after the tokens."""
    return [*inspect.signature(call).parameters][1:]


def _arguments(names: Collection[str], tokens: Any, *, segments: Any, key: Any) -> dict[str, Any]:
    """The arguments of these names that can be made from the segments."""
    segments = jnp.ones(tokens.shape, jnp.int32) if segments is None else segments
    arguments: dict[str, Any] = {}
    for name in names:
        if name in SEGMENTS:
            arguments[name] = segments
        elif name in POSITIONS:
            arguments[name] = decoder.positions_in(segments)
        elif name in MASKS:
            arguments[name] = jnp.tril(segments[:, :, None] == segments[:, None, :])
        elif name in ("cache", "key"):
            arguments[name] = key if name == "key" else None
    return arguments


def _vocabulary(name: str, init: Any, logits: Callable[..., Any], context: int) -> int:
    """The number of logits of a token; the model is only traced."""
    tokens = jax.ShapeDtypeStruct((3, context), jnp.int32)

    def of_start(tokens: jax.Array) -> Any:
        function, params = evaluated(logits, init(jax.random.key(0)))
        return jax.jit(function)(params, tokens, None, None)  # which traces NumPy arrays too

    expected = (
        "expected a model that maps tokens [batch, length] to logits [batch, length, vocabulary]"
    )
    try:
        result = jax.eval_shape(of_start, tokens)
    except Refused:
        raise
    except Exception as error:  # the model's library may raise any exception
        reason = " ".join(str(error).split())[:200]
        raise Refused(
            f"the model is a {name}, and calling it failed ({type(error).__name__}: {reason}): {expected}; "
            f"say how to call it, for example {FORWARD}"
        ) from error
    shape = getattr(result, "shape", ())
    if len(shape) != 3 or shape[:2] != tokens.shape:
        raise Refused(
            f"the model is a {name}, and returns {shape or type(result).__name__} for tokens "
            f"{tokens.shape}: {expected}; say how to call it, for example {FORWARD}"
        )
    return shape[2]
