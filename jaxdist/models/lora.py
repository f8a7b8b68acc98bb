"""LoRA: fine-tunes a model by training small low-rank matrices, while its own weights stay frozen.

Hu et al., LoRA: Low-Rank Adaptation of Large Language Models, ICLR 2022. arXiv:2106.09685
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf, prod
from numbers import Real
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.traverse_util import flatten_dict, unflatten_dict

from jaxdist.errors import Refused
from jaxdist.type_aliases import Params

__all__ = ["apply", "init", "merge", "with_tokens"]

# The default of α / r. Adam takes steps of the same size for any gradient, so it acts like a learning rate.
SCALE = 2.0
# Any other α is a part of the name of b, where no optimizer can change it and no file can lose it.
WITH_ALPHA = "b_alpha_"
# A trained row of an embedding has its token in its name, for the same reason.
ROW, EMBEDDINGS = "row_", ("token_embedding", "output_embedding")
# Under this key DPO keeps the parameters that it trains, as they were at the start.
REFERENCE = "dpo_reference"


class Factors(NamedTuple):
    """The update `scale * a @ b` of a kernel; a is [..., inputs, rank] and b is [..., rank, outputs]."""

    a: Any
    b: Any
    scale: float


def init(
    model: nn.Module,
    params: Params,
    *inputs: Any,
    rank: int,
    key: jax.Array,
    layers: Sequence[str] | None = None,
    alpha: float | None = None,
) -> Params:
    """Adds two matrices a and b to each dense layer, whose kernel then acts as W + (alpha / rank) ab.

    b is zero, so that the model is the same at first. Only a and b are to be trained: with the rank r they
    have r (inputs + outputs) numbers, W has inputs x outputs. They have the dtype of W, at least float32,
    whatever the model computes in.

    Args:
      model: a Flax module, for instance that of `jd.models.load_pretrained`.
      params: its parameters.
      *inputs: example inputs of the model, or their shapes.
      rank: the number of columns of a, 4 to 64 for most texts.
      key: a random key, for a.
      layers: the names of the layers. None means all dense ones.
      alpha: `lora_alpha` of PEFT. None means twice the rank. Any other value is stored in the name of b,
        such as `b_alpha_32`, so that `apply`, `merge` and exports know it.

    Returns:
      `{"base": params, "lora": matrices}`, for `apply` and `merge`.

    Raises:
      Refused: the rank or alpha is not positive, or the model lacks one of the layers.

    Example:
      >>> from jaxdist.models import GPT
      >>> model, tokens = GPT(vocabulary=11, context=8, layers=2, heads=1, width=4), jnp.array([[3, 1]])
      >>> params = model.init(jax.random.key(0), tokens)["params"]
      >>> both = init(model, params, tokens, rank=1, key=jax.random.key(1))
      >>> [sum(x.size for x in jax.tree.leaves(part)) for part in (params, both["lora"])]
      [572, 128]
      >>> bool((apply(model, both, tokens) == model.apply({"params": params}, tokens)).all())
      True
    """
    if rank < 1:
        raise Refused(f"rank={rank} of LoRA: expected one or more; write rank=8")
    if alpha is not None and not (isinstance(alpha, Real) and 0 < float(alpha) < inf):
        raise Refused(
            f"the alpha of LoRA is {alpha!r}: expected a positive number, such as {2 * rank}"
        )

    def make(params: Params, *inputs: Any) -> Params:
        with nn.intercept_methods(partial(_adding, rank=rank)):
            return model.apply({"params": params}, *inputs, mutable=["lora"])[1]

    made = _chosen(flatten_dict(jax.eval_shape(make, params, *inputs).get("lora", {})), layers)
    names = {"a": "a", "b": name_of_b(rank, SCALE * rank if alpha is None else alpha)}
    keys = jax.random.split(key, len(made))
    matrices = {
        (*path[:-1], names[path[-1]]): jax.random.normal(part, x.shape, x.dtype)
        / x.shape[-2] ** 0.5
        if path[-1] == "a"
        else jnp.zeros(x.shape, x.dtype)
        for part, (path, x) in zip(keys, made.items(), strict=True)
    }
    return {"base": params, "lora": unflatten_dict(matrices)}


def with_tokens(params: Params, tokens: Sequence[int]) -> Params:
    """Adds the embeddings of some tokens of a `Llama` or a `GPT` to the trained parameters of `init`.

    The matrices of the blocks cannot tell apart tokens with equal embeddings, such as the reserved ones of a
    base model. These rows replace the frozen ones, as `trainable_token_indices` of PEFT do.
    """
    base, matrices = params["base"], {**params["lora"]}
    for name in filter(base.__contains__, EMBEDDINGS):
        dtype = np.promote_types(base[name].dtype, np.float32)
        added = {f"{ROW}{token}": base[name][token].astype(dtype) for token in tokens}
        matrices[name] = {**added, **matrices.get(name, {})}
    return {"base": base, "lora": matrices}


def rows(matrices: Params) -> dict[str, dict[int, Any]]:
    """The rows of `with_tokens` in `params["lora"]`, by their embedding and their token."""
    tables: dict[str, dict[int, Any]] = {}
    for path, row in flatten_dict(matrices).items():
        if path[-1].startswith(ROW):
            tables.setdefault(path[0], {})[int(path[-1].removeprefix(ROW))] = row
    return tables


def _with_rows(params: Params) -> Params:
    """The frozen parameters with the trained rows; a selection keeps the sharding, unlike a scatter."""
    base = {**params["base"]}
    for name, trained in rows(params["lora"]).items():
        matches = jnp.arange(len(base[name]), dtype=jnp.int32)[:, None] == np.int32([[*trained]])
        stacked = jnp.stack([*trained.values()])
        spread = stacked[matches.argmax(1)].astype(base[name].dtype)
        base[name] = jnp.where(matches.any(1, keepdims=True), spread, base[name])
    return base


def apply(
    model: nn.Module,
    params: Params,
    *inputs: Any,
    collections: Mapping[str, Any] | None = None,
    **options: Any,
) -> Any:
    """The output of the model with the parameters of `init`; the options are those of `model.apply`.

    `collections` are the model's other variable collections, such as `{"batch_stats": ...}`.
    """
    variables = {**(collections or {}), "params": _with_rows(params), "lora": params["lora"]}
    with nn.intercept_methods(_using):
        return model.apply(variables, *inputs, **options)


def merge(params: Params) -> Params:
    """The parameters of the model itself, with W + (alpha / rank) ab in place of W, in the dtype of W."""
    merged: dict[Any, Any] = flatten_dict(_with_rows(params))
    for path, (a, b, scale) in factors(params["lora"]).items():
        kernel = merged[*path, "kernel"]
        added = scale * (a @ b)
        merged[*path, "kernel"] = kernel + added.reshape(kernel.shape).astype(kernel.dtype)
    return unflatten_dict(merged)


def factors(matrices: Params) -> dict[tuple[str, ...], Factors]:
    """The matrices of `params["lora"]` with their scale, by the path of their layer."""
    layers: dict[tuple[str, ...], dict[str, Any]] = {}
    for (*path, name), matrix in flatten_dict(matrices).items():
        if not name.startswith(ROW):
            layers.setdefault((*path,), {})[name] = matrix
    return {path: _factors_of(layer) for path, layer in layers.items()}


def name_of_b(rank: int, alpha: float) -> str:
    """The name of the second matrix of a layer.

    >>> name_of_b(8, 16), name_of_b(8, 32)
    ('b', 'b_alpha_32')
    """
    return "b" if alpha == SCALE * rank else f"{WITH_ALPHA}{float(alpha):.12g}"


def _factors_of(layer: Mapping[str, Any]) -> Factors:
    a, names = layer["a"], [name for name in layer if name != "a"]
    if len(names) != 1:
        raise Refused(f"a layer has the LoRA matrices {[*layer]}: expected the two of lora.init")
    scale = SCALE if names == ["b"] else float(names[0].removeprefix(WITH_ALPHA)) / a.shape[-1]
    return Factors(a, layer[names[0]], scale)


def _chosen(matrices: Mapping[Any, Any], layers: Sequence[str] | None) -> dict[Any, Any]:
    """The matrices of the layers with these names."""
    if not matrices:
        raise Refused("the model has no dense layer")
    if layers is None:
        return {**matrices}
    layers = [layers] if isinstance(layers, str) else layers
    known = sorted({name for path in matrices for name in path[-2:-1]})
    if (unknown := [name for name in layers if name not in known]) or not layers:
        raise Refused(
            f"the model has no dense layer of {unknown}: expected some of {', '.join(known)}"
        )
    return {path: x for path, x in matrices.items() if path[-2] in layers}


def _dense(context: Any) -> bool:
    dense = isinstance(context.module, nn.Dense | nn.DenseGeneral)
    return dense and context.method_name == "__call__"


def _adding(call: Callable[..., Any], args: Any, kwargs: Any, context: Any, *, rank: int) -> Any:
    """Adds the LoRA matrices to a layer; only their shapes and dtypes matter."""
    result = call(*args, **kwargs)
    layer = context.module
    if _dense(context):
        features = layer.features if isinstance(layer.features, int) else prod(layer.features)
        kernel = layer.get_variable("params", "kernel")
        # Half precision would round small updates away.
        dtype = np.promote_types(kernel.dtype, np.float32)
        layer.put_variable("lora", "a", jnp.zeros((kernel.size // features, rank), dtype))
        layer.put_variable("lora", "b", jnp.zeros((rank, features), dtype))
    return result


def _using(call: Callable[..., Any], args: Any, kwargs: Any, context: Any) -> Any:
    """Adds the scaled xab to the output of a layer, which takes less time than merging ab into W."""
    result = call(*args, **kwargs)
    layer = context.module
    if not _dense(context) or not layer.has_variable("lora", "a"):
        return result
    a, b, scale = _factors_of(layer.variables["lora"])
    a, b = a.astype(result.dtype), b.astype(result.dtype)
    kept = result.ndim - (1 if isinstance(layer.features, int) else len(layer.features))
    x = args[0].astype(result.dtype).reshape(*result.shape[:kept], -1)
    return result + ((scale * (x @ a)) @ b).reshape(result.shape)
