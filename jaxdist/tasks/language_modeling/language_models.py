"""Any model that maps tokens to logits, behind the few functions that the text task needs."""

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import linen as nn
from flax.traverse_util import flatten_dict

from jaxdist.errors import Refused
from jaxdist.models import GPT, Llama, decoder, lora
from jaxdist.models.cross_entropy import tiled_cross_entropy
from jaxdist.models.cross_entropy_sum import tiled_cross_entropy_sum
from jaxdist.models.planning import needs_weights
from jaxdist.models.pretrained import peft
from jaxdist.models.vocabulary import enlarge_embeddings
from jaxdist.tasks.perplexity import evaluated
from jaxdist.type_aliases import Params
from jaxdist.utils.annotations import read_signature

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
      loss_sum: like `losses`, with the weights of the tokens as a last argument -> their weighted sum.
      vocabulary: the number of logits of a token.
      separates: whether the model can keep documents from attending to each other.
    """

    init: Callable[[jax.Array], Params]
    logits: Callable[..., jax.Array]
    losses: Callable[..., jax.Array]
    loss_sum: Callable[..., jax.Array]
    vocabulary: int
    separates: bool = True


class Lora(NamedTuple):
    """The options of `jd.tasks.text` for LoRA; the rank 0 means that all weights are trained."""

    rank: int = 0
    frozen_dtype: Any = None
    alpha: float | None = None
    layers: Sequence[str] | None = None
    tokens: Sequence[int] = ()


def check_params(params: Params) -> None:
    """Rejects the shapes of `load_pretrained(name, weights=False)` where they would be trained."""
    if needs_weights() and any(map(_is_shape, jax.tree.leaves(params))):
        raise Refused(
            "params has only shapes: load the weights, or write params=None for random ones"
        )


def checked_lora(given: Lora, model: Any, params: Params) -> Lora:
    """Completes the options from the model and the adapter in its parameters, and rejects unused ones."""
    options = {
        "lora_alpha": given.alpha,
        "lora_layers": given.layers,
        "lora_rank": given.rank or None,
    }
    named = [f"{name}={x!r}" for name, x in options.items() if x is not None]
    if isinstance(model, nn.Module) and has_adapter(params):
        if named:
            raise Refused(
                f"{named[0]}, but the adapter has its own rank, alpha and layers: leave it out"
            )
        return given._replace(
            rank=max(x.a.shape[-1] for x in lora.factors(params["lora"]).values())
        )
    if not given.rank and (named or given.frozen_dtype is not None):
        option = named[0] if named else f"frozen_dtype={given.frozen_dtype!r}"
        raise Refused(f"{option} is for LoRA: write lora_rank=8")
    if given.layers is not None and isinstance(model, GPT | Llama):
        return given._replace(layers=peft.layer_names(model, given.layers))
    return given


def has_adapter(params: Params) -> bool:
    """Whether these are parameters of `jd.models.lora`; a user's model may have layers of the same names."""
    if not isinstance(params, Mapping) or {*params} != {"base", "lora"}:
        return False
    kernels, matrices = flatten_dict(params["base"]), flatten_dict(params["lora"])
    return any(
        path[-1] == "a" and (*path[:-1], "kernel") in kernels for path in matrices if path[1:]
    )


def enlarge(model: GPT | Llama, params: Params, tokens: int) -> tuple[Any, Params, range]:
    """The model and its parameters with at least so many tokens, and the tokens that got a new row."""
    vocabulary = max(tokens, model.vocabulary)
    larger = model.clone(vocabulary=vocabulary)
    if _is_function(params):
        return larger, lambda: enlarge_embeddings(params(), vocabulary), range(0)
    base = params["base"] if has_adapter(params) else params
    if not base:
        return larger, params, range(0)
    new = range(base["token_embedding"].shape[0], vocabulary)
    base = enlarge_embeddings(base, vocabulary)
    return larger, {**params, "base": base} if has_adapter(params) else base, new


def _is_shape(x: Any) -> bool:
    return isinstance(x, jax.ShapeDtypeStruct)


def of(
    model: Any, params: Params, *, forward: Callable[..., Any] | None, context: int, adapter: Lora
) -> LanguageModel:
    """The language model for the arguments of `jd.tasks.text`."""
    if isinstance(model, GPT | Llama) and forward is None:
        return of_decoder(model, params, context=context, adapter=adapter)
    return of_any(model, params, forward=forward, context=context, adapter=adapter)


def of_decoder(model: GPT | Llama, params: Params, *, context: int, adapter: Lora) -> LanguageModel:
    """A model of jaxdist, whose logits the loss computes in tiles."""
    apply = _apply(model, adapter.rank)

    def losses(params: Params, tokens: Any, segments: Any, key: Any, labels: Any) -> jax.Array:
        states, embedding = apply(params, tokens, segments, method="features")
        return tiled_cross_entropy(states, embedding, labels)

    def loss_sum(
        params: Params, tokens: Any, segments: Any, key: Any, labels: Any, weights: Any
    ) -> jax.Array:
        states, embedding = apply(params, tokens, segments, method="features")
        return tiled_cross_entropy_sum(states, embedding, labels, weights)

    def logits(params: Params, tokens: Any, segments: Any, key: Any) -> jax.Array:
        return apply(params, tokens, segments)

    init = partial(_initial, model, params, context, adapter, lambda tokens: {})
    return LanguageModel(init, logits, losses, loss_sum, model.vocabulary)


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

    def loss_sum(*arguments: Any) -> jax.Array:
        *inputs, weights = arguments
        token_losses = losses(*inputs)
        return (token_losses * jnp.asarray(weights, token_losses.dtype)).sum()

    vocabulary = _vocabulary(type(model).__name__, init, logits, context)
    separates = bool(taken & {*SEGMENTS, *MASKS})
    return LanguageModel(init, logits, losses, loss_sum, vocabulary, separates)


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
    if _is_function(params):
        with jax.ensure_compile_time_eval():  # It reads arrays, also while `init` is traced.
            params = params()
    elif params is None and isinstance(model, Llama):  # compiled, it skips the forward pass
        params = jax.jit(lambda key, x: stored(model.init(key, x)["params"]))(key, tokens[:, :1])
    elif params is None:
        params = model.init(key, tokens, **arguments(tokens))["params"]
    params = jax.tree.map(lambda x: jnp.zeros_like(x) if _is_shape(x) else x, params)  # only traced
    if not adapter.rank:
        return params
    if has_adapter(params):
        both = {"base": stored(params["base"]), "lora": params["lora"]}
    else:
        options = {"rank": adapter.rank, "layers": adapter.layers, "alpha": adapter.alpha}
        both = lora.init(model, stored(params), tokens, key=key, **options)
    return lora.with_tokens(both, adapter.tokens) if adapter.tokens else both


def _as_dtype(params: Params, dtype: Any) -> Params:
    """Converts the floats of another dtype, and copies nothing else."""

    def converted(x: Any) -> Any:
        return x.astype(dtype) if x.dtype != dtype and jnp.issubdtype(x.dtype, jnp.floating) else x

    return params if dtype is None else jax.tree.map(converted, params)


def _is_function(model: Any) -> bool:
    return inspect.isroutine(model) or isinstance(model, partial | type(jax.jit(abs)))


def _names(call: Any) -> list[str]:
    """The names of the arguments after the tokens."""
    return [*read_signature(call).parameters][1:]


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
