"""LoRA: fine-tunes a model by training small low-rank matrices, while its own weights stay frozen.

Hu et al., LoRA: Low-Rank Adaptation of Large Language Models, ICLR 2022. arXiv:2106.09685
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import prod
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax.traverse_util import flatten_dict, unflatten_dict

from jaxdist.errors import Refused
from jaxdist.type_aliases import Params

# α / r of the paper. Adam takes steps of the same size for any gradient, so it acts like a learning rate.
SCALE = 2.0


def init(
    model: nn.Module,
    params: Params,
    *inputs: Any,
    rank: int,
    key: jax.Array,
    layers: Sequence[str] | None = None,
) -> Params:
    """Adds two matrices a and b to each dense layer, whose kernel then acts as W + 2ab.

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

    Returns:
      `{"base": params, "lora": matrices}`, for `apply` and `merge`.

    Raises:
      Refused: the rank is not positive, or the model has no such layer.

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

    def make(params: Params, *inputs: Any) -> Params:
        with nn.intercept_methods(partial(_adding, rank=rank, layers=layers)):
            return model.apply({"params": params}, *inputs, mutable=["lora"])[1]

    made = flatten_dict(jax.eval_shape(make, params, *inputs).get("lora", {}))
    if not made:
        raise Refused(f"the model has no dense layer{'' if layers is None else f' of {layers}'}")
    keys = jax.random.split(key, len(made))
    matrices = {
        path: jax.random.normal(part, x.shape, x.dtype) / x.shape[-2] ** 0.5
        if path[-1] == "a"
        else jnp.zeros(x.shape, x.dtype)
        for part, (path, x) in zip(keys, made.items(), strict=True)
    }
    return {"base": params, "lora": unflatten_dict(matrices)}


def apply(model: nn.Module, params: Params, *inputs: Any, **options: Any) -> Any:
    """The output of the model with the parameters of `init`; the options are those of `model.apply`."""
    with nn.intercept_methods(_using):
        return model.apply({"params": params["base"], "lora": params["lora"]}, *inputs, **options)


def merge(params: Params) -> Params:
    """The parameters of the model itself, with W + 2ab in place of W: for `save_pretrained`."""
    merged: dict[Any, Any] = flatten_dict(params["base"])
    matrices: dict[Any, Any] = flatten_dict(params["lora"])
    for path, a in matrices.items():
        if path[-1] == "a":
            kernel = merged[*path[:-1], "kernel"]
            added = SCALE * (a @ matrices[*path[:-1], "b"])
            merged[*path[:-1], "kernel"] = kernel + added.reshape(kernel.shape).astype(kernel.dtype)
    return unflatten_dict(merged)


def _dense(context: Any) -> bool:
    dense = isinstance(context.module, nn.Dense | nn.DenseGeneral)
    return dense and context.method_name == "__call__"


def _adding(
    call: Callable[..., Any],
    args: Any,
    kwargs: Any,
    context: Any,
    *,
    rank: int,
    layers: Sequence[str] | None,
) -> Any:
    """Adds the LoRA matrices to a layer; only their shapes and dtypes matter."""
    result = call(*args, **kwargs)
    layer = context.module
    if _dense(context) and (layers is None or layer.name in layers):
        features = layer.features if isinstance(layer.features, int) else prod(layer.features)
        kernel = layer.get_variable("params", "kernel")
        # Half precision would round small updates away.
        dtype = np.promote_types(kernel.dtype, np.float32)
        layer.put_variable("lora", "a", jnp.zeros((kernel.size // features, rank), dtype))
        layer.put_variable("lora", "b", jnp.zeros((rank, features), dtype))
    return result


def _using(call: Callable[..., Any], args: Any, kwargs: Any, context: Any) -> Any:
    """Adds 2xab to the output of a layer, which takes less time than a product with W + 2ab."""
    result = call(*args, **kwargs)
    layer = context.module
    if not _dense(context) or not layer.has_variable("lora", "a"):
        return result
    a, b = (layer.get_variable("lora", name).astype(result.dtype) for name in "ab")
    kept = result.ndim - (1 if isinstance(layer.features, int) else len(layer.features))
    x = args[0].astype(result.dtype).reshape(*result.shape[:kept], -1)
    return result + SCALE * (x @ a @ b).reshape(result.shape)
